"""Helpers for background writes, which have no client deadline and retry while the log is overloaded or unavailable.

They are used for reports, deliveries, state transitions, leader tasks and log repair.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial

from controller.errors.exceptions import JournalClosed, JournalError, JournalOverloaded, WriteOutcomeUnknown
from controller.eventlog.archive.archived_log import LogStorage
from controller.eventlog.errors import LogError, LogUnavailable
from controller.eventlog.port import Log
from controller.fleet import log_rollback, recovery
from controller.replica.journal import Journal
from federation.errors import SigningKeyNotActive, WrongState
from federation.rules.keys import KEY_UNKNOWN
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.repair import reappend
from souverix.internal.v1 import event_pb2

LeaderTask = Callable[[Journal], Awaitable[None]]

_log = logging.getLogger(__name__)

#: Retry delay. It covers a typical brief outage without adding much load to the log.
RETRY_S = 0.5

#: Interval at which a leader task restarts while its signing key grant is missing. The task may be needed to fetch it.
KEY_RETRY_S = 5.0

#: Node reports are paused above this fraction of the log's disk limit. Nodes buffer them in the meantime.
PAUSE_REPORTS_FRACTION = 0.95

#: Interval between free space checks. It is long because only pruning frees space.
NO_SPACE_RETRY_S = 10.0

#: Maximum total event body size per submission, which leaves space for other requests in a 1 MiB commit.
MAX_SUBMISSION_BYTES = 256 * 1024

#: Maximum number of records per submission. They are drafted without yielding, which must take much less time than the
#: lease renewal interval.
MAX_SUBMISSION_RECORDS = 500

#: Maximum number of commits to re-append per batch. This many single-event commits fit in one new commit.
REAPPEND_BATCH_COMMITS = 256


async def commit[T](journal: Journal, decide: Callable[[Proposal], T]) -> T:
    """Submits `decide` and returns its result once committed, retrying while the log is unavailable.

    `decide` may run several times, and its exceptions propagate. If leadership is lost, this function blocks until it
    is cancelled along with the calling leader task.
    """
    start_s = time.monotonic()
    try:
        while True:
            try:
                return (await journal.submit(decide)).value
            except (JournalOverloaded, LogUnavailable) as error:
                journal.delayed_since_s = min(journal.delayed_since_s or start_s, start_s)
                _log.warning("commit delayed: event log unavailable", extra={"error": str(error)})
                await asyncio.sleep(RETRY_S)
            except JournalClosed, WriteOutcomeUnknown:
                await asyncio.Event().wait()
    finally:
        if journal.delayed_since_s == start_s:
            journal.delayed_since_s = None


def are_reports_paused(usage: LogStorage) -> bool:
    """Returns whether the log is so full that its remaining space is reserved for writes other than node reports."""
    return usage.used_fraction >= PAUSE_REPORTS_FRACTION


async def wait_for_log_space(storage: Callable[[], LogStorage | None]) -> None:
    """Blocks node reports while the log is nearly full."""
    while (usage := storage()) is not None and are_reports_paused(usage):
        _log.warning("node reports paused: event log nearly full", extra={"used": round(usage.used_fraction, 2)})
        await asyncio.sleep(NO_SPACE_RETRY_S)


async def run_with_retries(task: LeaderTask, journal: Journal, key_activated: asyncio.Event) -> None:
    """Runs a leader task, restarting it after log outages. The task must derive its remaining work from the log.

    A task that lacks the grant of its signing key restarts as soon as `key_activated` is set. Otherwise, the controller
    would write new events, which make its node records look current, before it has corrected those records.
    """
    while True:
        try:
            await task(journal)
            return
        except* LogUnavailable as errors:
            _log.warning("leader task paused: event log unavailable", extra={"error": str(errors.exceptions[0])})
            await asyncio.sleep(RETRY_S)
        except* SigningKeyNotActive as errors:
            if errors.subgroup(_is_key_permanently_inactive):
                raise
            # While the log is being repopulated, an old key's grant arrives before the current key's grant.
            _log.error("writes blocked: the signing key is not active", extra={"reason": KEY_UNKNOWN})
            key_activated.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(KEY_RETRY_S):
                    await key_activated.wait()


def _is_key_permanently_inactive(error: Exception) -> bool:
    return isinstance(error, SigningKeyNotActive) and error.metadata.get("why") != KEY_UNKNOWN


async def reappend_all(state: FederationState, log: Log, journal: Journal) -> bool:
    """Re-appends the events that existed only in this log before a fork repair (see `federation.writes.repair`).

    This must run before any other journal write. Returns False if leadership is lost, in which case the next leader
    resumes the work.
    """
    while offsets := state.reappend_queue.next_offsets(REAPPEND_BATCH_COMMITS):
        try:
            commits = [event_pb2.Commit.FromString((await log.read(offset, 1))[0][1]) for offset in offsets]
            await journal.submit(partial(reappend, commits=commits))
        except (JournalError, LogError) as error:
            _log.warning("failed to re-append events", extra={"error": str(error)})
            if not isinstance(error, LogUnavailable):
                return False
            await asyncio.sleep(RETRY_S)
        else:
            _log.info("re-appended events", extra={"before_offset": offsets[-1] + 1})
    return True


async def record_restore(state: FederationState, journal: Journal) -> bool:
    """Records a detected restore in the log, unless it is already recorded. Returns False if the write fails."""
    while log_rollback.has_unrecorded_restore(state, journal.identity):
        try:
            await journal.submit(recovery.record_restore)
        except (JournalError, LogError, WrongState) as error:
            _log.warning("failed to record the restore", extra={"error": str(error)})
            if not isinstance(error, LogUnavailable):
                return False
            await asyncio.sleep(RETRY_S)
    return True


def split_submissions[T](
    items: Iterable[T], size_of: Callable[[T], int], max_bytes: int = MAX_SUBMISSION_BYTES
) -> Iterator[list[T]]:
    """Splits `items` into batches that each fit in one submission. `size_of` returns an item's size in bytes."""
    group: list[T] = []
    size = 0
    for item in items:
        item_size = size_of(item)
        if group and (len(group) >= MAX_SUBMISSION_RECORDS or size + item_size > max_bytes):
            yield group
            group, size = [], 0
        group.append(item)
        size += item_size
    if group:
        yield group
