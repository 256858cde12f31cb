"""Puts a backup back where a configuration says: into a log of any kind, and the directories beside it.

The commits go into the archive, whose files they are already, and the store begins where they end. So a backup of an
etcd log can be restored to SQLite, and the reverse. Nothing is ever overwritten. If the log exists and continues from
the backup, only what is missing beside it is added: this completes an interrupted restore, and another replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from controller.config import moved
from controller.config.named_files import (
    KEY_DIRECTORY,
    MOVES_SETTING,
    ReferencedFile,
    list_referenced_files,
)
from controller.config.sections import ControllerConfig
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.archive.segment import MAX_FILE_BYTES as MAX_SEGMENT_BYTES
from controller.eventlog.errors import LogCorrupt, Trimmed
from controller.eventlog.port import Head
from controller.features.backup.making import MAX_FILE_BYTES
from controller.readmodel.store.connections import StoreInUse
from controller.replica.blobs import MAX_CHUNK_BYTES, BlobStore
from controller.replica.configured_log import bootstrap_cluster, lock_data_dir, open_log
from controller.replica.continuity import IncarnationFile, get_witness_file
from souverix.formats.backup.layout import (
    BLOBS,
    CONFIGURATION,
    FILES,
    LOG,
    MAX_OWNERS_BYTES,
    OWNERS,
    PAYLOADS,
)
from souverix.formats.backup.reader import BackupMember, BackupReader
from souverix.payloads.files import ARRIVING, KEPT, PayloadStore, on_disk
from souverix.trust.durable_files import write_durably
from souverix.v1.backup_pb2 import Backup

#: Called with the number of bytes that were read since the last call.
Progress = Callable[[int], None]


class RestoreRefused(Exception):
    """The backup cannot be restored there; nothing was changed. The message says what to do."""


@dataclass(slots=True)
class Restored:
    """What a restore has done."""

    #: Number of commits that the log has beyond the backup. Above 0, the log was there before.
    later_commits: int = 0
    #: Files that the configuration names, and that were there already.
    kept: list[ReferencedFile] = field(default_factory=list)
    #: Files that the configuration names, and that are neither there nor in the backup.
    missing: list[ReferencedFile] = field(default_factory=list)


def check(reader: BackupReader, progress: Progress) -> bytes | None:
    """Verifies a whole backup. Returns the configuration file in it, if there is one. Raises `BackupRefused`."""
    configuration = None
    for member in reader.members():
        if member.name == CONFIGURATION:
            configuration = member.content(MAX_FILE_BYTES)
        for piece in member.pieces:
            progress(len(piece))
    return configuration


def restore_moves(reader: BackupReader, config: ControllerConfig) -> ControllerConfig:
    """Returns the settings of a verified backup's controller, which may have moved since its file was written.

    Then it restores the list of its moves. Raises `ConfigError`, `OSError`.
    """
    path = config.controller.data_dir / moved.FILE_NAME
    if reader.manifest.domain == config.controller.domain or path.exists():
        return config
    for member in reader.members():
        if member.name == f"{FILES}{MOVES_SETTING}":
            data = member.content(MAX_FILE_BYTES)
            after = moved.apply_moves(config, moved.decode_moves(data, path))
            if after.controller.domain == reader.manifest.domain:
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                write_durably(path, data)
                return after
    return config


async def restore(
    reader: BackupReader,
    config: ControllerConfig,
    progress: Progress,
    files: Iterable[ReferencedFile] | None = None,
) -> Restored:
    """Restores a backup that was verified. Raises `RestoreRefused`, `LogError`, `ConfigError`, `OSError`.

    `files` are the places for keys and certificates; by default those that the configuration names.
    """
    backup, identity = reader.manifest, config.controller
    if (backup.controller, backup.domain) != (identity.id, identity.domain):
        raise RestoreRefused(
            f"the backup is of {backup.controller} in {backup.domain}, the configuration of {identity.id} in "
            f"{identity.domain}: take the other backup, or correct the configuration"
        )
    head = Head(backup.commits, backup.log_hash, backup.log_nonce)
    with _exclusive_lock(identity.data_dir):
        bootstrap_cluster(config)
        async with open_log(config) as log:
            existing_head = await log.store.create(head)
            if existing_head != head:
                await _check_continues(log, existing_head, head, config)
            destinations = list_referenced_files(config) if files is None else files
            restored = await _Restore(config, destinations).run(reader, progress)
            restored.later_commits = existing_head.next_offset - head.next_offset
            await log.open(head.nonce)
            if head.next_offset and (not log.segments or log.segments[0].first):
                raise LogCorrupt(
                    f"the commits of the backup do not fit together in {log.directory.path}"
                )
        if existing_head == head:
            # Peers may hold events that were written after the backup. No sequence number must stand for two events.
            IncarnationFile(identity.data_dir).advance(backup.incarnation + 1)
        _forget_other_log(identity.data_dir, head)
    return restored


async def restore_content(reader: BackupReader, config: ControllerConfig) -> None:
    """Gives a new replica of a running log the archive, the blobs and the payloads of a backup that was verified.

    Raises `LogError`, `BlobStoreError`, `PayloadError`, `OSError`.
    """
    await _Restore(config, ()).run(reader, lambda size_bytes: None)


def _forget_other_log(data_dir: Path, restored: Head) -> None:
    """Removes the witness of another log than the restored one. The controller would refuse to start without that."""
    file = get_witness_file(data_dir)
    witness = file.load()
    if witness is not None and witness.head.nonce != restored.nonce:
        # The other log has used sequence numbers of the stored incarnation.
        incarnation = IncarnationFile(data_dir)
        incarnation.advance(incarnation.load() + 1)
        file.remove()


class _Restore:
    """Writes the members of a backup to where the configuration says."""

    def __init__(self, config: ControllerConfig, files: Iterable[ReferencedFile]) -> None:
        data_dir = config.controller.data_dir
        self._archive = ArchiveDirectory(config.archive_directory)
        self._blobs = BlobStore(config.blob_directory)
        self._payloads = PayloadStore(data_dir / "payloads", 0)
        self._files_by_setting = {each.setting: each for each in files}
        self._restored = Restored()

    async def run(self, reader: BackupReader, progress: Progress) -> Restored:
        for member in reader.members():
            await self._put(member)
            progress(member.size)
        omitted = {omission.subject for omission in reader.manifest.omissions}
        self._restored.missing = [
            each
            for each in self._files_by_setting.values()
            if not each.path.exists() and (not each.is_optional or each.setting in omitted)
        ]
        return self._restored

    async def _put(self, member: BackupMember) -> None:
        name = member.name
        if name.startswith(LOG):
            await asyncio.to_thread(self._archive.add, member.content(MAX_SEGMENT_BYTES))
        elif name == OWNERS:
            await self._blobs.owners.load(member.content(MAX_OWNERS_BYTES))
        elif name.startswith(BLOBS):
            data = member.content(MAX_CHUNK_BYTES)
            await self._blobs.put(f"sha256:{name.removeprefix(BLOBS)}", data)
        elif name.startswith(PAYLOADS):
            await on_disk(self._put_payload, f"sha256:{name.removeprefix(PAYLOADS)}", member)
        elif name.startswith(FILES):
            named_file = self._files_by_setting.get(name.removeprefix(FILES))
            if named_file is not None:
                self._put_file(named_file, member.content(MAX_FILE_BYTES))

    def _put_payload(self, digest: str, member: BackupMember) -> None:
        stored_payload = self._payloads.stat(digest)
        if stored_payload is not None and stored_payload.place != ARRIVING:
            return
        self._payloads.delete(digest)
        with closing(self._payloads.draft(digest)) as draft:
            for piece in member.pieces:
                draft.append(piece, member.size)
            self._payloads.finish(draft, KEPT)

    def _put_file(self, named_file: ReferencedFile, data: bytes) -> None:
        if named_file.path.exists():
            self._restored.kept.append(named_file)
            return
        named_file.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        write_durably(named_file.path, data, private=named_file.is_secret, replace=False)


@contextmanager
def _exclusive_lock(data_dir: Path) -> Iterator[None]:
    """Excludes a running controller, and a second restore. Raises `RestoreRefused`."""
    try:
        with lock_data_dir(data_dir):
            yield
    except StoreInUse as error:
        raise RestoreRefused(f"{data_dir} is in use: stop its controller first") from error


async def _check_continues(
    log: ArchivedLog, existing_head: Head, head: Head, config: ControllerConfig
) -> None:
    """Raises `RestoreRefused` unless a log that exists continues from the backup."""
    continues = existing_head.nonce == head.nonce and existing_head.next_offset >= head.next_offset
    if continues:
        # If the store begins later, the archive must lead to it, which is checked at the end.
        with suppress(Trimmed):
            continues = await log.store.hash_before(head.next_offset) == head.hash
    if not continues:
        raise RestoreRefused(
            f"there is another log already, with {existing_head.next_offset} commits, and nothing was changed: to "
            f"restore the backup, {how_to_remove(config)}"
        )


def how_to_remove(config: ControllerConfig) -> str:
    """Says how an operator removes the log of a configuration."""
    if config.log.kind == "etcd" and config.log.endpoints:
        return f"stop all replicas and delete the keys below {config.log.prefix} in etcd"
    return f"move {config.controller.data_dir} away, except for {KEY_DIRECTORY}/ in it"


def summary(backup: Backup) -> str:
    """Describes a backup in a line."""
    created = backup.create_time.ToDatetime().isoformat(" ", "seconds")
    return (
        f"{backup.controller} ({backup.domain}), made at {created} UTC by release {backup.release}; commits: "
        f"{backup.commits}, pieces of blobs: {backup.blobs}, payloads: {backup.payloads}, files: {len(backup.files)}"
    )
