"""Detects that the log was restored to an earlier state, and starts a new incarnation when it was.

Invariant: a replica applies and appends only commits that continue the hash chain that it has applied. Nothing else
reveals a restore. An etcd snapshot restore can keep the cluster ID, raise the revision and revive leases, and another
replica can have extended the log to its former length.

- At startup, the log is compared with the witness: a local file with the last applied head.
- A running replica compares every head that it reads. On a mismatch, it persists the witness and restarts in process.
- Every append is conditional on the applied head.

A restore that loses an election but no commit also needs a new incarnation, because agents reject a lower fencing token
within one incarnation. The winner of that election detects it, by the token in its witness.

Replicas can disagree. One that was down since before the snapshot notices nothing, and may become leader, so the others
announce the new incarnation in etcd. One that notices the restore late adopts the incarnation that it finds in the log.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import threading
from contextlib import suppress
from pathlib import Path

from controller.config.sections import ControllerConfig
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.errors import LogLost, LogReplaced
from controller.eventlog.etcd_log import EtcdLog
from controller.eventlog.local_log import find_local_logs, is_shared
from controller.eventlog.port import EMPTY_HASH, Head, Log
from controller.eventlog.witness import (
    Continuity,
    Witness,
    WitnessFile,
    check_continuity,
    contains_history,
    is_lost,
)
from federation.state.state import FederationState
from souverix.trust.durable_files import write_durably

#: Interval in seconds between two stores of the witness. Each costs an fsync, and a log that was set back has usually
#: lost more than a second.
WITNESS_INTERVAL_S = 1.0

_log = logging.getLogger(__name__)

#: In the data directory of every replica that has run.
WITNESS_FILE = "witness.json"


def witness_in(directory: Path) -> WitnessFile:
    """Returns the witness file in a replica's data directory."""
    return WitnessFile(directory / WITNESS_FILE)


async def open_and_check(
    witness: Witness | None, log: Log, config: ControllerConfig
) -> tuple[Head, Continuity]:
    """Opens the log, and compares it with the witness. Raises `LogError`.

    Only a parent can refill a log: a child holds just what concerns its own subtree. So the root raises `LogLost`
    rather than begin again with an empty fleet, in which revoked certificates work.
    """
    data_dir = config.controller.data_dir
    if (
        witness is not None
        and is_shared(config)
        and config.log.abandon != witness.log_id
        and (left := find_local_logs(data_dir))
        and await is_lost(witness, log)
    ):
        raise LogLost(
            f"[log] names an etcd that does not have the log {witness.log_id}, and {data_dir / left[0]} is still "
            f"there. Run `souverix-controller move-log`. To give that log up, start with --abandon-log "
            f"{witness.log_id}"
        )
    if (
        witness is not None
        and config.parent is None
        and config.log.abandon != witness.log_id
        and await is_lost(witness, log)
    ):
        raise LogLost(
            f"this replica knows the log {witness.log_id} with {witness.head.next_offset} commits, but its store has "
            "no log or another one, and there is no parent to refill it. Correct [log] in the configuration, or bring "
            "the store back, or restore a backup with `souverix-controller restore`. To give that log up, with its "
            f"nodes, roles and revocations, start with --abandon-log {witness.log_id}, or set log.abandon to that id"
        )
    head = await log.open(os.urandom(16))
    return head, Continuity.SAME if witness is None else await check_continuity(witness, log)


class ContinuityGuard:
    """Verifies that the stored log continues what one replica has applied."""

    def __init__(self, config: ControllerConfig, log: Log, state: FederationState) -> None:
        #: The head after the last applied commit. The replica advances it.
        self.applied = Head(0, EMPTY_HASH, b"")
        #: The token of this replica's latest leadership since the last restore, or 0. The replica raises it.
        self.fencing_token = 0
        self.incarnation_file = IncarnationFile(config.controller.data_dir)
        self._config = config
        self._log = log
        self._state = state
        self._witness = witness_in(config.controller.data_dir)
        store = log.store if isinstance(log, ArchivedLog) else log
        self._etcd = store if isinstance(store, EtcdLog) else None
        self._persisted: Witness | None = None
        self._logged_error = ""
        self._mismatch = ""
        self._mismatch_found = asyncio.Event()

    async def open(self) -> Continuity:
        """Opens the log, and compares it with the witness. Raises `LogError`."""
        witness = await asyncio.to_thread(self._witness.load)
        head, continuity = await open_and_check(witness, self._log, self._config)
        self.applied = Head(0, EMPTY_HASH, head.nonce)
        if witness is not None and continuity is Continuity.SAME:
            if await self._is_election_lost(witness.fencing_token):
                return Continuity.REWOUND
            self.fencing_token = witness.fencing_token
        return continuity

    async def choose_incarnation(self, continuity: Continuity) -> int:
        """Returns the incarnation to write under, once the log is replayed. Raises `LogError`, `OSError`.

        After a restore this is a new one, so that no sequence number stands for two events.
        """
        stored = await asyncio.to_thread(self.incarnation_file.load)
        in_log = self._state.own_incarnation()
        # A later incarnation in a rewound log started after the restore, because this replica has applied the history
        # that both logs share. In another store, only an announcement proves that.
        adopted = (
            await self.announced_incarnation() if continuity is Continuity.OTHER_LOG else in_log
        )
        needs_new = continuity is not Continuity.SAME and not 0 < stored < adopted
        chosen = max(stored, in_log, adopted) + (1 if needs_new else 0)
        await asyncio.to_thread(self.incarnation_file.advance, chosen, required=needs_new)
        if continuity is not Continuity.SAME:
            await self._update_witness()  # Otherwise a restart would count the same restore again.
        if chosen > in_log and self._etcd is not None:
            await self._etcd.replicas.announce_incarnation(chosen)
        return chosen

    async def announced_incarnation(self) -> int:
        """Returns the highest incarnation that any replica has chosen after a restore, or 0. Raises `LogError`."""
        return await self._etcd.replicas.announced_incarnation() if self._etcd else 0

    async def check_fencing_token(self) -> None:
        """Ends `run` if a restore has lost this replica's latest election. Raises `LogError`."""
        if await self._is_election_lost(self.fencing_token):
            self._mismatch = (
                f"the store has lost the election with fencing token {self.fencing_token}"
            )
            self._mismatch_found.set()

    async def _is_election_lost(self, token: int) -> bool:
        return token > 0 and self._etcd is not None and await self._etcd.token_floor() < token

    async def read_head(self) -> Head:
        """Returns the stored head, which continues the applied one.

        Raises `LogReplaced` if it does not, which also ends `run`, and the other subclasses of `LogError`.
        """
        # The read is linearizable, so it includes everything that was applied before it started.
        applied = self.applied
        try:
            head = await self._log.head()
        except LogReplaced as error:
            self._mismatch = str(error)
        else:
            if head == self.applied or await contains_history(self._log, head, applied):
                return head
            self._mismatch = (
                f"the stored log ({head.next_offset} commits) does not continue the "
                f"{applied.next_offset} commits that this replica has applied"
            )
        self._mismatch_found.set()
        raise LogReplaced(self._mismatch)

    async def run(self) -> None:
        """Keeps the witness current. After a mismatch, persists it a last time and raises `LogReplaced`."""
        is_last = False
        while not is_last:
            with suppress(TimeoutError):
                async with asyncio.timeout(WITNESS_INTERVAL_S):
                    is_last = await self._mismatch_found.wait()
            await self._update_witness()
        raise LogReplaced(self._mismatch)

    async def _update_witness(self) -> None:
        witness = Witness(self._log.identity, self.applied, self.fencing_token)
        if witness == self._persisted:
            return
        try:
            await asyncio.to_thread(self._persist, witness, self._state.own_incarnation())
            self._persisted = witness
        except OSError as error:
            if str(error) != self._logged_error:
                _log.error("failed to persist the log witness", extra={"error": str(error)})
            self._logged_error = str(error)

    def _persist(self, witness: Witness, incarnation: int) -> None:
        # `choose_incarnation` requires that the incarnation file is never older than the witness.
        self.incarnation_file.advance(incarnation)
        self._witness.store(witness)


class IncarnationFile:
    """The incarnation file in a replica's data directory. Its methods block, and raise `OSError`."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "incarnation.json"
        self._lock = threading.Lock()

    def load(self) -> int:
        """Returns the stored incarnation; 0 when there is no file."""
        try:
            incarnation: int = json.loads(self._path.read_text())["incarnation"]
        except FileNotFoundError:
            return 0
        return incarnation

    def advance(self, incarnation: int, *, required: bool = True) -> None:
        """Stores the incarnation atomically, unless the file holds the same or a later one.

        With `required=False`, a failure is only logged. This is safe when the log holds the same incarnation.
        """
        try:
            with self._lock:
                if incarnation > self.load():
                    write_durably(self._path, json.dumps({"incarnation": incarnation}).encode())
        except OSError as error:
            if required:
                raise
            _log.warning("failed to persist the incarnation", extra={"error": str(error)})
