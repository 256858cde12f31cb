"""Detects that the log was restored to an earlier state, and starts a new incarnation when it was.

Invariant: a replica applies and appends only commits that extend the hash chain that it has already applied. The hash
chain is the only reliable signal. An etcd snapshot restore can keep the cluster ID, raise the revision and revive
leases, and another replica may have extended the log to its former length.

- At startup, the log is compared with the last seen head, which is kept in a local file.
- A running replica checks every head that it reads. On a mismatch, it persists the last seen head and restarts in
  process.
- Every append is conditional on the applied head.

Example: a replica in incarnation 1 has applied 100 commits, and etcd is restored to commit 80. Peers may already have
the events from the 20 lost commits. Reusing their sequence numbers would fork the event streams, so the replica
continues in a new incarnation.

A restore that loses an election but no commits also needs a new incarnation, because agents reject a lower fencing
token within one incarnation. The winner of the lost election detects this from the token in its last seen head.

Not every replica notices a restore. A replica that has been down since before the snapshot sees no mismatch and may
become the leader, so the others announce the new incarnation in etcd. A replica that notices the restore late adopts
the incarnation in the log.

This design is specific to Souverix.
"""

import asyncio
import json
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from controller.config.sections import ControllerConfig
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.errors import LogLost, LogReplaced
from controller.eventlog.etcd_log import EtcdLog
from controller.eventlog.last_seen_head import (
    Continuity,
    LastSeenHead,
    LastSeenHeadFile,
    check_continuity,
    contains_history,
    is_log_lost,
)
from controller.eventlog.local_log import find_local_logs, is_shared
from controller.eventlog.port import EMPTY_HASH, Head, Log
from controller.eventlog.sqlite_log import SqliteLog
from controller.fleet.enrollment import tokens
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.incarnations import choose_restored_incarnation, without_placeholder
from federation.state.state import FederationState
from souverix.files import write_durably
from souverix.formats.backup.layout import file_name_pattern
from souverix.settings.stored import select_known_fields

#: Interval between last seen head updates. Each update costs an fsync, and a restore usually loses more than one second
#: of commits.
LAST_SEEN_HEAD_INTERVAL_S = 1.0

_log = logging.getLogger(__name__)

#: This file exists in the data directory of every replica that has ever started.
LAST_SEEN_HEAD_FILE = "last_seen_head.json"

_INCARNATION_FILE = "incarnation.json"

#: Lets a root create its log, and is deleted once the log exists. It is not a setting, because the configuration and
#: the keys can outlive the volumes.
CREATION_PERMIT_FILE = "create-log"


def permit_log_creation(data_dir: Path) -> None:
    """Lets the root replica that uses `data_dir` create one log. Raises `OSError`."""
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_durably(data_dir / CREATION_PERMIT_FILE, b"")


def get_last_seen_head_file(directory: Path) -> LastSeenHeadFile:
    """Returns the last seen head file in a replica's data directory."""
    return LastSeenHeadFile(directory / LAST_SEEN_HEAD_FILE)


def find_trace_of_log(data_dir: Path) -> Path | None:
    """Returns a file that shows that a replica has had a log, or None if the replica is new. Raises `LogCorrupt`.

    A replica that stops within `LAST_SEEN_HEAD_INTERVAL_S` of its first start has no last seen head, but it has stored
    its incarnation before its first commit.
    """
    if (last_seen := get_last_seen_head_file(data_dir).load()) is not None:
        return data_dir / LAST_SEEN_HEAD_FILE if last_seen.head.next_offset else None
    return path if (path := data_dir / _INCARNATION_FILE).exists() else None


def choose_incarnation_after(previous: str) -> str:
    """Returns an unused incarnation above `previous`. Raises `WrongState` if there is none."""
    return choose_restored_incarnation(previous, wall_clock_ms(), os.urandom(16))


async def open_log_and_check_continuity(
    last_seen: LastSeenHead | None, log: Log, config: ControllerConfig
) -> tuple[Head, Continuity]:
    """Opens the log and checks whether it was rolled back or replaced since `last_seen` was recorded.

    Only a parent can repopulate a lost log, because a child stores only the events that affect its subtree. A root
    controller therefore raises `LogLost` instead of starting with an empty log, which would make revoked certificates
    valid again. Can also raise other subclasses of `LogError`.
    """
    data_dir = config.controller.data_dir
    if (
        last_seen is not None
        and is_shared(config)
        and config.log.abandon != last_seen.log_id
        and (local_stores := find_local_logs(data_dir))
        and await is_log_lost(last_seen, log)
    ):
        raise LogLost(
            f"the etcd cluster configured in [log] does not contain log {last_seen.log_id}, but the "
            f"local store {data_dir / local_stores[0]} still exists. Run `souverix-controller move-log` to "
            f"migrate it. To discard the log instead, start with --abandon-log {last_seen.log_id}"
        )
    if last_seen is not None and config.parent is None and await is_log_lost(last_seen, log):
        _check_root_may_abandon(last_seen, config)
    elif config.trust.genesis and not await log.exists():
        await asyncio.to_thread(_check_root_is_new, config)
    head = await log.open(os.urandom(16))
    if (permit := data_dir / CREATION_PERMIT_FILE).exists():
        permit.unlink()
    return head, Continuity.SAME if last_seen is None else await check_continuity(last_seen, log)


def _check_root_is_new(config: ControllerConfig) -> None:
    """Raises `LogLost` unless `init` or `bootstrap` has just prepared a root that has no log, and it has never run.

    A root that has lost its volumes but not its keys, as can happen in Kubernetes, looks like a new one otherwise. If
    it started, backups of the empty fleet would also replace the good ones.
    """
    directory, identity = config.backup.directory, config.controller
    backups = Path(directory).glob(f"{file_name_pattern(identity.id, identity.replica)}*") if directory else ()
    if newest := max(backups, default=None):
        raise LogLost(
            f"the configured store has no log, but this controller has run before and created the backup {newest}. "
            "Recover the store and data_dir, or restore a backup with `souverix-controller restore`. To start with an "
            f"empty fleet instead, move the backups out of {directory}, and run `souverix-controller bootstrap "
            "--config CONFIG`"
        )
    if trace := find_trace_of_log(identity.data_dir):
        raise LogLost(
            f"the configured store has no log, but this controller has run before and created {trace}. Check [log], or "
            "restore a backup with `souverix-controller restore`. To start with an empty fleet instead, delete that "
            "file, and run `souverix-controller bootstrap --config CONFIG`"
        )
    # `init` leaves the first join token, which the root deletes as soon as it is in the log.
    if not any((identity.data_dir / name).exists() for name in (CREATION_PERMIT_FILE, tokens.FIRST_FILE)):
        raise LogLost(
            "the configured store has no log, and there is no parent controller to recover it from. If this root has "
            "run before, check [log] and data_dir, or restore a backup with `souverix-controller restore FILE --config "
            "CONFIG`. Only for a new federation, run `souverix-controller bootstrap --config CONFIG` once"
        )


def _check_root_may_abandon(last_seen: LastSeenHead, config: ControllerConfig) -> None:
    """Raises `LogLost` unless the operator has abandoned the lost log, and can still sign in without it."""
    if config.log.abandon != last_seen.log_id:
        raise LogLost(
            f"log {last_seen.log_id} with {last_seen.head.next_offset} commits is missing from the "
            "configured store, and there is no parent controller to recover it from. Correct [log] "
            "in the configuration, recover the store, or restore a backup with `souverix-controller "
            "restore`. To discard the log, including its nodes, roles and revocations, start with "
            f"--abandon-log {last_seen.log_id} or set log.abandon to that ID"
        )
    if config.access_enforced and not config.access.admins:
        raise LogLost(
            f"cannot abandon log {last_seen.log_id}: its role bindings would be discarded, leaving no administrator. "
            'Set access.admins in the configuration first, for example to ["user:alice"]'
        )


class ContinuityGuard:
    """Verifies that the stored log still contains every commit that this replica has applied."""

    def __init__(self, config: ControllerConfig, log: Log, state: FederationState) -> None:
        #: The head after the last applied commit.
        self.applied_head = Head(0, EMPTY_HASH, b"")
        #: This replica's most recent fencing token since the last restore, or 0.
        self.fencing_token = 0
        self.incarnation_file = IncarnationFile(config.controller.data_dir)
        self._config = config
        self._log = log
        self._state = state
        self._last_seen_head = get_last_seen_head_file(config.controller.data_dir)
        store = log.store if isinstance(log, ArchivedLog) else log
        self._etcd = store if isinstance(store, EtcdLog) else None
        self._sqlite = store if isinstance(store, SqliteLog) else None
        self._persisted: LastSeenHead | None = None
        self._logged_error = ""
        self._mismatch = ""
        self._mismatch_found = asyncio.Event()
        self._has_changed = asyncio.Event()

    def record_applied(self, head: Head) -> None:
        """Records the head after the last applied commit."""
        self.applied_head = head
        self._has_changed.set()

    def record_election(self, fencing_token: int) -> None:
        """Records that this replica has won an election."""
        self.fencing_token = max(self.fencing_token, fencing_token)
        self._has_changed.set()

    async def open(self) -> Continuity:
        """Opens the log and checks whether it was rolled back or replaced since the last run. Raises `LogError`."""
        last_seen = await asyncio.to_thread(self._last_seen_head.load)
        head, continuity = await open_log_and_check_continuity(last_seen, self._log, self._config)
        self.applied_head = Head(0, EMPTY_HASH, head.nonce)
        if last_seen is not None and continuity is Continuity.SAME:
            has_lost_commits = self._sqlite is not None and self._sqlite.has_lost_commits
            if has_lost_commits or await self._is_election_rolled_back(last_seen.fencing_token):
                return Continuity.REWOUND
            self.fencing_token = last_seen.fencing_token
        return continuity

    async def choose_incarnation(self, continuity: Continuity) -> str:
        """Returns the incarnation for new events. Call this after replay. Raises `LogError`, `OSError`.

        A restore requires a new incarnation, so that sequence numbers are never reused.
        """
        stored = await asyncio.to_thread(self.incarnation_file.load)
        log_incarnation = self._state.get_own_incarnation()
        incarnation = self._state.get_own_incarnation(stored.incarnation)
        # If a rolled-back log contains a later incarnation, that incarnation began after the restore, because this
        # replica has applied all earlier commits. If the store was replaced, rely only on the incarnation announced in
        # etcd.
        adopted_incarnation = (
            await self.announced_incarnation() if continuity is Continuity.OTHER_LOG else log_incarnation
        )
        is_restored = stored.has_ended or continuity is not Continuity.SAME
        needs_new_incarnation = is_restored and not "" < stored.incarnation < without_placeholder(adopted_incarnation)
        incarnation = known_incarnation = max(incarnation, adopted_incarnation)
        if needs_new_incarnation:
            incarnation = choose_incarnation_after(known_incarnation)
        if incarnation > log_incarnation and self._etcd is not None:
            announced_incarnation = await self._etcd.replicas.announce_incarnation(
                without_placeholder(incarnation), unless_above=known_incarnation
            )
            # The store can be restored again between the announcement and its result.
            if announced_incarnation > known_incarnation:
                incarnation = announced_incarnation
        await asyncio.to_thread(self.incarnation_file.advance, incarnation, required=needs_new_incarnation)
        if continuity is not Continuity.SAME:
            # Otherwise a restart would detect the same restore again.
            await self._update_last_seen_head()
        return incarnation

    async def announced_incarnation(self) -> str:
        """Returns the highest incarnation that any replica has chosen after a restore, or "". Raises `LogError`."""
        return await self._etcd.replicas.announced_incarnation() if self._etcd else ""

    async def watch_store(self, notify: Callable[[], None]) -> None:
        """Calls `notify` whenever etcd may have been restored or an incarnation announced, until cancelled."""
        await (self._etcd.replicas.watch_incarnation(notify) if self._etcd else asyncio.Event().wait())

    async def check_fencing_token(self) -> None:
        """Makes `run` fail if an etcd restore has rolled back this replica's latest election. Raises `LogError`."""
        if await self._is_election_rolled_back(self.fencing_token):
            self._mismatch = (
                f"the store was restored to a state before the election with fencing token {self.fencing_token}"
            )
            self._report_mismatch()

    def _report_mismatch(self) -> None:
        self._mismatch_found.set()
        self._has_changed.set()

    async def _is_election_rolled_back(self, token: int) -> bool:
        return token > 0 and self._etcd is not None and await self._etcd.get_token_floor() < token

    async def read_head(self) -> Head:
        """Reads the stored head and verifies that it extends the applied head.

        On a mismatch, raises `LogReplaced` and stops `run`. Can also raise other subclasses of `LogError`.
        """
        # The read is linearizable, so it includes everything that was applied before it started.
        applied_head = self.applied_head
        try:
            head = await self._log.head()
        except LogReplaced as error:
            self._mismatch = str(error)
        else:
            if head == self.applied_head or await contains_history(self._log, head, applied_head):
                return head
            self._mismatch = (
                f"the stored log ({head.next_offset} commits) does not match the "
                f"{applied_head.next_offset} commits that this replica has applied"
            )
        self._report_mismatch()
        raise LogReplaced(self._mismatch)

    async def run(self) -> None:
        """Saves the applied log head to the last seen head file, at most once per `LAST_SEEN_HEAD_INTERVAL_S`.

        Raises `LogReplaced`, after a final save, if the stored log no longer matches the applied commits.
        """
        start_s = time.monotonic()
        while True:
            with suppress(TimeoutError):
                elapsed_s = (time.monotonic() - start_s) % LAST_SEEN_HEAD_INTERVAL_S
                async with asyncio.timeout(LAST_SEEN_HEAD_INTERVAL_S - elapsed_s):
                    await self._mismatch_found.wait()
            has_mismatch = self._mismatch_found.is_set()
            self._has_changed.clear()
            await self._update_last_seen_head()
            if has_mismatch:
                raise LogReplaced(self._mismatch)
            await self._has_changed.wait()

    async def _update_last_seen_head(self) -> None:
        """Saves the applied log head and the fencing token to the last seen head file if they have changed."""
        last_seen = LastSeenHead(self._log.identity, self.applied_head, self.fencing_token)
        if last_seen == self._persisted:
            return
        try:
            await asyncio.to_thread(self._persist, last_seen, self._state.get_own_incarnation())
            self._persisted = last_seen
        except OSError as error:
            if str(error) != self._logged_error:
                _log.error("failed to persist the last known event log position", extra={"error": str(error)})
            self._logged_error = str(error)
            self._has_changed.set()  # Try again.

    def _persist(self, last_seen: LastSeenHead, incarnation: str) -> None:
        # `choose_incarnation` requires that the incarnation file is never older than the last seen head.
        self.incarnation_file.advance(incarnation)
        self._last_seen_head.store(last_seen)


class StoredIncarnation(NamedTuple):
    """The highest incarnation that a replica knows."""

    incarnation: str = ""
    #: True if a backup has been restored since, so that the replica needs a later incarnation.
    has_ended: bool = False


class IncarnationFile:
    """The incarnation file in a replica's data directory. Its methods block, and raise `OSError`."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / _INCARNATION_FILE
        self._lock = threading.Lock()

    def load(self) -> StoredIncarnation:
        """Returns the file's content. The incarnation is empty if there is no file."""
        try:
            return StoredIncarnation(**select_known_fields(StoredIncarnation, json.loads(self._path.read_text())))
        except FileNotFoundError:
            return StoredIncarnation()

    def end(self, incarnation: str = "") -> None:
        """Makes the next start choose an incarnation above both `incarnation` and the stored one.

        The choice is left to the start, so that replicas that are restored from one backup can agree on it.
        """
        with self._lock:
            self._store(
                StoredIncarnation(max(without_placeholder(incarnation), self.load().incarnation), has_ended=True)
            )

    def _store(self, content: StoredIncarnation) -> None:
        write_durably(self._path, json.dumps(content._asdict()).encode())

    def advance(self, incarnation: str, *, required: bool = True) -> None:
        """Stores the incarnation atomically, unless the file already contains the same or a later one.

        With `required=False`, a failure is only logged. This is safe if the log already records the incarnation.
        """
        incarnation = without_placeholder(incarnation)
        try:
            with self._lock:
                if incarnation > self.load().incarnation:
                    self._store(StoredIncarnation(incarnation))
        except OSError as error:
            if required:
                raise
            _log.warning("failed to persist the controller's incarnation number", extra={"error": str(error)})
