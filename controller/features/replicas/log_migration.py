"""Migrates the event log from a single-replica store to a shared etcd cluster while the controller is stopped.

Invariant: the old log and its copy can never both be opened, even if the migration is interrupted.

1. The log is copied and verified. The copy cannot be opened yet, and the old log is unchanged.
2. A `MovedLog` marker is written. Neither log can be opened.
3. The copy is published, the last seen head file is pointed at it, and the old store is renamed.

The log keeps its nonce and incarnation, and fencing tokens keep increasing, so the migration is invisible to peers and
agents.
"""

import asyncio
import dataclasses
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from controller.config.sections import ControllerConfig
from controller.eventlog.encoding import encode_head
from controller.eventlog.errors import LogRequestRejected, Trimmed
from controller.eventlog.etcd_log import EtcdLog
from controller.eventlog.last_seen_head import Continuity, LastSeenHead, check_continuity
from controller.eventlog.local_log import SQLITE_FILE, MovedLog, find_local_logs, is_shared
from controller.eventlog.port import Head, StoredLog
from controller.replica.configured_log import bootstrap_cluster, lock_data_dir, open_store
from controller.replica.continuity import get_last_seen_head_file
from souverix.files import sync_directory

#: Suffix appended to the old store's name after the migration.
MOVED_SUFFIX = ".moved"


async def move_log(config: ControllerConfig, progress: Callable[[int], None]) -> MovedLog:
    """Moves the local log to the configured etcd cluster, or resumes an interrupted move.

    `progress` is called with the number of commits in each copied batch.

    Raises:
        LogRequestRejected: If the source or destination is unsuitable.
        StoreInUse: If the controller is running.
        LogError, ConfigError, OSError: If a store or file cannot be accessed.
    """
    data_dir = config.controller.data_dir
    if not is_shared(config):
        raise LogRequestRejected(
            "no destination for the log; pass --member-port, or set log.endpoints to your etcd cluster"
        )
    with lock_data_dir(data_dir):
        marker = MovedLog.read(data_dir)
        source = _find_source_log(data_dir) if marker is None else marker.source
        if marker is None:
            bootstrap_cluster(config)
        async with open_store(config) as target:
            assert isinstance(target, EtcdLog)  # noqa: S101 shared stores are always etcd
            if marker is None:
                marker = await _copy_log(config, source, target, progress)
                marker.write(data_dir)
            await _publish(marker, target, config.log.prefix)
        _retire_old_store(data_dir, marker)
    return marker


def _find_source_log(data_dir: Path) -> str:
    """Returns the name of the local log store. Raises `LogRequestRejected` unless there is exactly one."""
    match find_local_logs(data_dir):
        case [source]:
            return source
        case []:
            raise LogRequestRejected(f"no SQLite or local etcd log found in {data_dir}")
        case several:
            raise LogRequestRejected(
                f"{data_dir} contains more than one log ({' and '.join(several)}); move the unused "
                "log out of the directory"
            )


async def _copy_log(config: ControllerConfig, name: str, target: EtcdLog, progress: Callable[[int], None]) -> MovedLog:
    """Copies the local log to `target`. Raises `LogRequestRejected` unless it is the log this replica last used."""
    data_dir, kind = config.controller.data_dir, "sqlite" if name == SQLITE_FILE else "etcd"
    local_log_settings = dataclasses.replace(config.log, kind=kind, endpoints=(), member_address="")
    async with open_store(dataclasses.replace(config, log=local_log_settings)) as source:
        if not await source.exists():
            raise LogRequestRejected(f"no log found in {data_dir / name}; check whether log.prefix has changed")
        await source.open(bytes(16))
        last_seen = await asyncio.to_thread(get_last_seen_head_file(data_dir).load)
        if last_seen is not None and await _check_last_seen_head(last_seen, source) is not Continuity.SAME:
            raise LogRequestRejected(
                f"{data_dir / name} is not the log that this replica last used, or is an older copy "
                "of it. If this is intended, start the controller with this log once before moving it"
            )
        # Win an election to obtain a fencing token higher than any that an agent has seen.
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


async def _check_last_seen_head(last_seen: LastSeenHead, source: StoredLog) -> Continuity:
    """Checks whether `source` continues the log whose head this replica last recorded in its last seen head file."""
    try:
        return await check_continuity(last_seen, source)
    except Trimmed:
        return Continuity.SAME  # The store has been trimmed past the last seen offset.


async def _publish(marker: MovedLog, target: EtcdLog, prefix: str) -> None:
    """Makes the copied log available. Raises `LogRequestRejected` if `target` does not contain it."""
    start, head = marker.heads
    exists = await target.exists()
    if (target.identity, prefix) != (marker.target_identity, marker.prefix):
        raise LogRequestRejected(
            f"the log was already moved to {marker.prefix} in etcd cluster {marker.target_identity}, "
            "but [log] specifies a different location; to move it again, create and restore a backup"
        )
    if exists:
        is_published = await _contains_head(target, head)
    else:
        is_published = await target.importer.publish(marker.source_identity, start, head)
    if not is_published:
        raise LogRequestRejected(
            f"the log was moved to {prefix} in etcd but no longer exists there; restore a backup, "
            "because the old store does not contain later writes"
        )


async def _contains_head(target: EtcdLog, head: Head) -> bool:
    """Returns whether the etcd log is the same log as `head` and extends at least that far."""
    current_head = await target.head()
    if current_head.nonce != head.nonce or current_head.next_offset < head.next_offset:
        return False
    with suppress(Trimmed):
        return await target.hash_before(head.next_offset) == head.hash
    return True


def _retire_old_store(data_dir: Path, marker: MovedLog) -> None:
    """Points the last seen head file at the new store, and renames the old store so that it is never opened again."""
    file = get_last_seen_head_file(data_dir)
    last_seen = file.load()
    if last_seen is None or last_seen.identity == marker.source_identity:
        file.store(LastSeenHead(marker.target_identity, marker.heads[1]))
    for suffix in ("-wal", "-shm", "-head", ""):
        with suppress(FileNotFoundError):
            old_path = data_dir / f"{marker.source}{suffix}"
            old_path.rename(data_dir / f"{marker.source}{MOVED_SUFFIX}{suffix}")
    sync_directory(data_dir)
