"""Moves a log that only one replica can have into an etcd that several share. The controller must be stopped.

At every moment, at most one of the two can be served:

1. The log is copied and verified. The copy cannot be opened, and the old log is unchanged.
2. `MovedLog` is stored. Neither can be opened.
3. The copy is published, the witness follows it, and the old store gets another name.

The log keeps its nonce, its incarnation and the order of its fencing tokens, so peers and agents notice nothing.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from controller.config.sections import ControllerConfig
from controller.eventlog.encoding import encode_head
from controller.eventlog.errors import LogRequestRejected, Trimmed
from controller.eventlog.etcd_log import EtcdLog
from controller.eventlog.local_log import SQLITE_FILE, MovedLog, find_local_logs, is_shared
from controller.eventlog.port import Head, StoredLog
from controller.eventlog.witness import Continuity, Witness, check_continuity
from controller.replica.configured_log import bootstrap_cluster, lock_data_dir, open_store
from controller.replica.continuity import get_witness_file
from souverix.trust.durable_files import sync_directory

#: Added to the name of the old store.
MOVED_SUFFIX = ".moved"


async def move_log(config: ControllerConfig, progress: Callable[[int], None]) -> MovedLog:
    """Moves the local log to the store that the settings name, or completes such a move.

    `progress` is called with numbers of commits. Raises `LogRequestRejected` if the log must not go there; also other
    `LogError`, `StoreInUse`, `ConfigError`, `OSError`.
    """
    data_dir = config.controller.data_dir
    if not is_shared(config):
        raise LogRequestRejected(
            "where to? Give --member-port, or write the endpoints of your etcd into [log]"
        )
    with lock_data_dir(data_dir):
        moved = MovedLog.read(data_dir)
        source = _source_in(data_dir) if moved is None else moved.source
        if moved is None:
            bootstrap_cluster(config)
        async with open_store(config) as target:
            assert isinstance(target, EtcdLog)  # noqa: S101 the settings name a shared store
            if moved is None:
                moved = await _copy(config, source, target, progress)
                moved.write(data_dir)
            await _publish(moved, target, config.log.prefix)
        _put_away(data_dir, moved)
    return moved


def _source_in(data_dir: Path) -> str:
    """Raises `LogRequestRejected` unless there is exactly one local log."""
    match find_local_logs(data_dir):
        case [source]:
            return source
        case []:
            raise LogRequestRejected(
                f"{data_dir} has no log in SQLite or in the controller's own etcd"
            )
        case several:
            raise LogRequestRejected(
                f"{data_dir} has {' and '.join(several)}: move the one that is not in use away"
            )


async def _copy(
    config: ControllerConfig, name: str, target: EtcdLog, progress: Callable[[int], None]
) -> MovedLog:
    """Raises `LogRequestRejected` unless the local log is the one that this replica has served last."""
    data_dir, kind = config.controller.data_dir, "sqlite" if name == SQLITE_FILE else "etcd"
    local = dataclasses.replace(config.log, kind=kind, endpoints=(), member_address="")
    async with open_store(dataclasses.replace(config, log=local)) as source:
        if not await source.exists():
            raise LogRequestRejected(f"{data_dir / name} has no log; was log.prefix changed?")
        await source.open(bytes(16))
        witness = await asyncio.to_thread(get_witness_file(data_dir).load)
        if witness is not None and await _continuity(witness, source) is not Continuity.SAME:
            raise LogRequestRejected(
                f"{data_dir / name} is not the log that this replica has served last, or is an older copy of it. If "
                "that is intended, start the controller on it once"
            )
        # This election follows all whose token an agent may have seen.
        lease = await source.campaign("move-log", config.log.lease_ttl_s)
        try:
            records, token = await source.records(), lease.leadership.token
            head = await target.importer.copy(source, records, token, progress)
        finally:
            await lease.release()
        return MovedLog(
            name,
            source.identity,
            target.identity,
            config.log.prefix,
            encode_head(await source.start()).hex(),
            encode_head(head).hex(),
        )


async def _continuity(witness: Witness, source: StoredLog) -> Continuity:
    try:
        return await check_continuity(witness, source)
    except Trimmed:
        return Continuity.SAME  # The store starts after what the witness saw.


async def _publish(moved: MovedLog, target: EtcdLog, prefix: str) -> None:
    """Raises `LogRequestRejected` if the target has neither the copy nor a log that continues it."""
    start, head = moved.heads
    exists = await target.exists()
    if (target.identity, prefix) != (moved.target_identity, moved.prefix):
        raise LogRequestRejected(
            f"the log has moved to {moved.prefix} in the etcd cluster {moved.target_identity} already, and [log] "
            "names another place. Only a backup takes it from there"
        )
    if exists:
        is_there = await _continues(target, head)
    else:
        is_there = await target.importer.publish(moved.source_identity, start, head)
    if not is_there:
        raise LogRequestRejected(
            f"the log has moved to {prefix} in etcd, but is not there any more. What was written since is not in the "
            "old store: restore a backup"
        )


async def _continues(target: EtcdLog, head: Head) -> bool:
    present = await target.head()
    if present.nonce != head.nonce or present.next_offset < head.next_offset:
        return False
    with suppress(Trimmed):
        return await target.hash_before(head.next_offset) == head.hash
    return True


def _put_away(data_dir: Path, moved: MovedLog) -> None:
    """Lets the witness follow the log, and renames the old store, so that it is never opened again."""
    file = get_witness_file(data_dir)
    witness = file.load()
    if witness is None or witness.identity == moved.source_identity:
        file.store(Witness(moved.target_identity, moved.heads[1]))
    for ending in ("-wal", "-shm", ""):
        with suppress(FileNotFoundError):
            old = data_dir / f"{moved.source}{ending}"
            old.rename(data_dir / f"{moved.source}{MOVED_SUFFIX}{ending}")
    sync_directory(data_dir)
