"""Work for which no client waits with a deadline. It waits while the log is slow or unavailable.

This includes the commits of reports, deliveries and transitions, the tasks of a leader, and the repair of its log.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TypeVar

from controller.errors.exceptions import (
    JournalClosed,
    JournalError,
    JournalOverloaded,
    WriteOutcomeUnknown,
)
from controller.eventlog.archive.archived_log import LogStorage
from controller.eventlog.errors import LogError, LogUnavailable
from controller.eventlog.port import Log
from controller.fleet import recovery, set_back
from controller.replica.journal import Journal
from federation.errors import SigningKeyNotActive, WrongState
from federation.events.chain import KeyPair
from federation.rules.keys import KEY_UNKNOWN
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.repair import reappend
from souverix.internal.v1 import event_pb2

T = TypeVar("T")

LeaderTask = Callable[[Journal], Awaitable[None]]

_log = logging.getLogger(__name__)

#: Pause in seconds before the next try. It is as long as a typical short outage, and puts little load on the log.
RETRY_S = 0.5

#: Pause in seconds before a leader task checks again whether the grant of the signing key has arrived.
KEY_RETRY_S = 5.0

#: Share of the log's disk limit at which reports are paused. Nodes buffer them meanwhile.
REPORTS_SHARE = 0.95

#: Pause in seconds before the next check for space. Only the removal of old events makes some.
NO_SPACE_RETRY_S = 10.0

#: Maximum size in bytes of the bodies in one submission, so that other requests fit into the same commit (at most 1
#: MiB).
MAX_SUBMISSION_BYTES = 256 * 1024

#: Maximum number of facts in one submission. They are drafted without a pause, which must take far less time than a
#: lease renewal.
MAX_SUBMISSION_FACTS = 500

#: Maximum number of commits to append again at once. If each holds one event, they fit into one new commit.
REAPPEND_BATCH_COMMITS = 256


async def commit(journal: Journal, decide: Callable[[Proposal], T]) -> T:
    """Returns the result of `decide` once its drafts are durable. Tries again for as long as the log is unavailable.

    `decide` may run several times; its exceptions are raised here. When the leadership ends, this function waits to be
    cancelled, because its caller runs as part of that leadership.
    """
    while True:
        try:
            return (await journal.submit(decide)).value
        except (JournalOverloaded, LogUnavailable) as error:
            _log.warning("commit delayed: event log unavailable", extra={"error": str(error)})
            await asyncio.sleep(RETRY_S)
        except (JournalClosed, WriteOutcomeUnknown):
            await asyncio.Event().wait()


async def wait_for_log_space(storage: Callable[[], LogStorage | None]) -> None:
    """Waits while the log has no room for reports, because the rest of its disk space is kept for other writes."""
    while (usage := storage()) is not None and usage.used_share >= REPORTS_SHARE:
        _log.warning(
            "node reports paused: event log nearly full", extra={"used": round(usage.used_share, 2)}
        )
        await asyncio.sleep(NO_SPACE_RETRY_S)


async def run_with_retries(task: LeaderTask, journal: Journal) -> None:
    """Runs a leader task. If the log is unavailable, starts it again: it finds its remaining work in the log."""
    while True:
        try:
            await task(journal)
            return
        except LogUnavailable as error:
            _log.warning("leader task paused: event log unavailable", extra={"error": str(error)})
            await asyncio.sleep(RETRY_S)
        except SigningKeyNotActive as error:
            if error.metadata.get("why") != KEY_UNKNOWN:
                raise
            # A log that is being refilled has the grant of an old key before that of the current one.
            _log.error(
                "writes blocked: the signing key is not in force", extra={"reason": KEY_UNKNOWN}
            )
            await asyncio.sleep(KEY_RETRY_S)


async def restate_rotations(journal: Journal, successors: Sequence[KeyPair]) -> bool:
    """Commits the key rotations that a restore has lost, if any. Returns False if the journal cannot write them."""
    if successors:
        try:
            await journal.submit(lambda proposal: proposal.restate_successions(successors))
        except (JournalError, LogError) as error:
            _log.warning("failed to record the restore", extra={"error": str(error)})
            await asyncio.sleep(RETRY_S)
            return False
    return True


async def reappend_all(state: FederationState, log: Log, journal: Journal) -> bool:
    """Appends those events again that only this log held before it was repaired (see `federation.writes.repair`).

    Nothing else may be written to the journal before. Returns False if the leadership was lost meanwhile; the next
    leader then continues.
    """
    while offsets := state.reappending.next(REAPPEND_BATCH_COMMITS):
        try:
            commits = [
                event_pb2.Commit.FromString((await log.read(offset, 1))[0][1]) for offset in offsets
            ]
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
    """Commits the record of a detected restore, if the log lacks it. Returns False if the journal cannot write it."""
    while set_back.is_unrecorded(state, journal.identity):
        try:
            await journal.submit(recovery.record_restore)
        except (JournalError, LogError, WrongState) as error:
            _log.warning("failed to record the restore", extra={"error": str(error)})
            if not isinstance(error, LogUnavailable):
                return False
            await asyncio.sleep(RETRY_S)
    return True


def submissions(
    items: Iterable[T], size_of: Callable[[T], int], max_bytes: int = MAX_SUBMISSION_BYTES
) -> Iterator[list[T]]:
    """Splits items into groups that each fit into one submission. `size_of` returns the bytes of an item."""
    group: list[T] = []
    size = 0
    for item in items:
        item_size = size_of(item)
        if group and (len(group) >= MAX_SUBMISSION_FACTS or size + item_size > max_bytes):
            yield group
            group, size = [], 0
        group.append(item)
        size += item_size
    if group:
        yield group
