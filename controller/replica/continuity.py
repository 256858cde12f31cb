"""The small files beside the log, on each replica's own disk: the incarnation, and the witness of the log.

With them, any replica notices after a restore that the log was set back.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from controller.config.sections import ControllerConfig
from controller.eventlog.errors import LogError, LogLost
from controller.eventlog.local_log import is_shared, local_logs
from controller.eventlog.port import Head, Log
from controller.eventlog.witness import Continuity, Witness, WitnessFile, check_continuity, is_lost
from federation.state.state import State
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
    file: WitnessFile, log: Log, config: ControllerConfig
) -> tuple[Head, Continuity]:
    """Opens the log, and compares it with the witness. Raises `LogError`.

    Only a parent can refill a log: a child holds just what concerns its own subtree. So the root raises `LogLost`
    rather than begin again with an empty fleet, in which revoked certificates work.
    """
    witness = await asyncio.to_thread(file.load)
    data_dir = config.controller.data_dir
    if (
        witness is not None
        and is_shared(config)
        and config.log.abandon != witness.log_id
        and (left := local_logs(data_dir))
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


async def persist_witness(
    file: WitnessFile, log: Log, state: State, known_head: Callable[[], Awaitable[Head]]
) -> None:
    """Stores the head of the log that this replica knows, until cancelled. Logs each new reason why it cannot."""
    stored, logged_error = -1, ""
    while True:
        await asyncio.sleep(WITNESS_INTERVAL_S)
        if state.next_offset == stored:
            continue
        try:
            head = await known_head()
            await asyncio.to_thread(file.store, Witness(log.identity, head))
            stored = head.next_offset
        except (OSError, LogError, IndexError) as error:
            if str(error) != logged_error:
                _log.error("failed to persist the log witness", extra={"error": str(error)})
            logged_error = str(error)


class IncarnationFile:
    """The incarnation file in a replica's data directory. Its methods block, and raise `OSError`."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "incarnation.json"

    def load(self) -> int:
        """Returns the stored incarnation; 0 when there is no file."""
        try:
            incarnation: int = json.loads(self._path.read_text())["incarnation"]
        except FileNotFoundError:
            return 0
        return incarnation

    def store(self, incarnation: int, *, required: bool = True) -> None:
        """Replaces the file atomically: after a crash it holds the old or the new incarnation.

        With `required=False`, a failure is only logged. This is safe when the log holds the same incarnation.
        """
        try:
            write_durably(self._path, json.dumps({"incarnation": incarnation}).encode())
        except OSError as error:
            if required:
                raise
            _log.warning("failed to persist the incarnation", extra={"error": str(error)})
