"""Restores a backup to the event log store and directories given in a configuration.

The backup's log segments are copied into the archive, and the store is initialized to start where they end. A backup of
an etcd log can therefore be restored to SQLite, and vice versa. Existing data is never overwritten. If the log already
exists and extends the backup, only missing files are added, which allows resuming an interrupted restore or restoring
an additional replica.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from controller.config import moves
from controller.config.referenced_files import KEY_DIRECTORY, MOVES_SETTING, ReferencedFile, list_referenced_files
from controller.config.sections import ControllerConfig
from controller.content.blobs import MAX_CHUNK_BYTES, BlobStore
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.archive.segment import MAX_FILE_BYTES as MAX_SEGMENT_BYTES
from controller.eventlog.errors import LogCorrupt, Trimmed
from controller.eventlog.port import Head
from controller.features.backup.builder import MAX_FILE_BYTES
from controller.readmodel.store.connections import StoreInUse
from controller.replica.configured_log import bootstrap_cluster, lock_data_dir, open_log
from controller.replica.continuity import IncarnationFile, get_last_seen_head_file
from souverix.files import write_durably
from souverix.formats.backup.layout import BLOBS, CONFIGURATION, FILES, LOG, MAX_OWNERS_BYTES, OWNERS, PAYLOADS
from souverix.formats.backup.reader import BackupMember, BackupReader
from souverix.payloads.files import PARTIAL, RETAINED, PayloadStore, run_disk_io
from souverix.v1.backup_pb2 import Backup

#: Called with the number of bytes that were read since the last call.
ProgressCallback = Callable[[int], None]


class RestoreRejected(Exception):
    """The backup cannot be restored to the configured location. Nothing was changed."""


@dataclass(slots=True)
class RestoreResult:
    """The result of a restore."""

    #: Number of commits in the log that are newer than the backup. Nonzero only if the log already existed.
    later_commits: int = 0
    #: Referenced files that already existed and were left unchanged.
    existing_files: list[ReferencedFile] = field(default_factory=list)
    #: Referenced files that are neither on disk nor in the backup.
    missing_files: list[ReferencedFile] = field(default_factory=list)
    #: The archive's top-level files and directories that this release does not restore.
    unknown_members: set[str] = field(default_factory=set)


def verify_backup(reader: BackupReader, progress: ProgressCallback) -> bytes | None:
    """Verifies a backup and returns its configuration file, if any. Raises `InvalidBackup` if it is invalid."""
    configuration = None
    for member in reader.members():
        if member.name == CONFIGURATION:
            configuration = member.content(MAX_FILE_BYTES)
        for chunk in member.chunks:
            progress(len(chunk))
    return configuration


def restore_moves(reader: BackupReader, config: ControllerConfig) -> ControllerConfig:
    """Returns `config` updated with the domain moves recorded in a verified backup.

    If the controller moved after its configuration file was written, the move history is also restored to the data
    directory. Raises `ConfigError` if the history is invalid, or `OSError` if it cannot be written.
    """
    path = config.controller.data_dir / moves.FILE_NAME
    if reader.manifest.domain == config.controller.domain or path.exists():
        return config
    for member in reader.members():
        if member.name == f"{FILES}{MOVES_SETTING}":
            data = member.content(MAX_FILE_BYTES)
            moved_config = moves.apply_moves(config, moves.decode_moves(data, path))
            if moved_config.controller.domain == reader.manifest.domain:
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                write_durably(path, data)
                return moved_config
    return config


async def restore(
    reader: BackupReader,
    config: ControllerConfig,
    progress: ProgressCallback,
    files: Iterable[ReferencedFile] | None = None,
) -> RestoreResult:
    """Restores a backup that has already been verified.

    Args:
        reader: The backup to restore.
        config: The configuration that specifies the log store and data directories.
        progress: Called with the size of each restored archive member, in bytes.
        files: Destinations for keys and certificates. Defaults to the paths in `config`.

    Raises:
        RestoreRejected: If the backup is for another controller, the data directory is in use, or a different log
            exists.
        LogError: If the log cannot be written or is corrupt.
        ConfigError: If the configuration is unusable.
        OSError: If a file cannot be written.
    """
    backup, identity = reader.manifest, config.controller
    if (backup.controller, backup.domain) != (identity.id, identity.domain):
        raise RestoreRejected(
            f"the backup is for {backup.controller} in domain {backup.domain}, but the configuration "
            f"is for {identity.id} in domain {identity.domain}; use a matching backup or correct the "
            "configuration"
        )
    head = Head(backup.commits, backup.log_hash, backup.log_nonce)
    with _exclusive_lock(identity.data_dir):
        bootstrap_cluster(config)
        async with open_log(config) as log:
            existing_head = await log.store.create(head)
            if existing_head != head:
                await _require_extends_backup(log, existing_head, head, config)
            destinations = list_referenced_files(config) if files is None else files
            result = await _BackupExtractor(config, destinations).run(reader, progress)
            result.later_commits = existing_head.next_offset - head.next_offset
            await log.open(head.nonce)
            if head.next_offset and (not log.segments or log.segments[0].first):
                raise LogCorrupt(f"the restored log segments in {log.directory.path} are not contiguous")
        if existing_head == head:
            # Peers may have events written after the backup, so start a new incarnation to avoid reusing their sequence
            # numbers.
            IncarnationFile(identity.data_dir).end(backup.incarnation)
        _remove_foreign_last_seen_head(identity.data_dir, head)
    return result


async def restore_content(reader: BackupReader, config: ControllerConfig) -> None:
    """Restores only the log archive, blobs and payloads from a verified backup, to seed a new replica.

    Raises `LogError`, `BlobStoreError`, `PayloadError` or `OSError` if the content cannot be stored.
    """
    await _BackupExtractor(config, ()).run(reader, lambda size_bytes: None)


def _remove_foreign_last_seen_head(data_dir: Path, restored_head: Head) -> None:
    """Removes the last seen head file if it is from a different log, as it would block startup."""
    file = get_last_seen_head_file(data_dir)
    last_seen = file.load()
    if last_seen is not None and last_seen.head.nonce != restored_head.nonce:
        # The other log has already used sequence numbers in the stored incarnation.
        IncarnationFile(data_dir).end()
        file.remove()


class _BackupExtractor:
    """Extracts a backup's archive members to their configured locations."""

    def __init__(self, config: ControllerConfig, files: Iterable[ReferencedFile]) -> None:
        data_dir = config.controller.data_dir
        self._archive = ArchiveDirectory(config.archive_directory)
        self._blobs = BlobStore(config.blob_directory)
        self._payloads = PayloadStore(data_dir / "payloads", 0)
        self._files_by_setting = {file.setting: file for file in files}
        self._result = RestoreResult()

    async def run(self, reader: BackupReader, progress: ProgressCallback) -> RestoreResult:
        for member in reader.members():
            await self._extract(member)
            progress(member.size)
        omitted_subjects = {omission.subject for omission in reader.manifest.omissions}
        self._result.missing_files = [
            file
            for file in self._files_by_setting.values()
            if not file.path.exists() and (not file.is_optional or file.setting in omitted_subjects)
        ]
        return self._result

    async def _extract(self, member: BackupMember) -> None:
        name = member.name
        if name.startswith(LOG):
            await asyncio.to_thread(self._archive.add, member.content(MAX_SEGMENT_BYTES))
        elif name == OWNERS:
            await self._blobs.owners.load(member.content(MAX_OWNERS_BYTES))
        elif name.startswith(BLOBS):
            data = member.content(MAX_CHUNK_BYTES)
            await self._blobs.put(f"sha256:{name.removeprefix(BLOBS)}", data)
        elif name.startswith(PAYLOADS):
            await run_disk_io(self._put_payload, f"sha256:{name.removeprefix(PAYLOADS)}", member)
        elif name.startswith(FILES):
            destination = self._files_by_setting.get(name.removeprefix(FILES))
            if destination is not None:
                self._put_file(destination, member.content(MAX_FILE_BYTES))
        else:
            self._result.unknown_members.add(name.partition("/")[0])

    def _put_payload(self, digest: str, member: BackupMember) -> None:
        stored_payload = self._payloads.stat(digest)
        if stored_payload is not None and stored_payload.area != PARTIAL:
            return
        self._payloads.delete(digest)
        with closing(self._payloads.open_partial(digest)) as partial_file:
            for chunk in member.chunks:
                partial_file.append(chunk, member.size)
            self._payloads.finish(partial_file, RETAINED)

    def _put_file(self, destination: ReferencedFile, data: bytes) -> None:
        if destination.path.exists():
            self._result.existing_files.append(destination)
            return
        destination.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        write_durably(destination.path, data, private=destination.is_secret, replace=False)


@contextmanager
def _exclusive_lock(data_dir: Path) -> Iterator[None]:
    """Locks the data directory. Raises `RestoreRejected` if a controller or another restore is using it."""
    try:
        with lock_data_dir(data_dir):
            yield
    except StoreInUse as error:
        raise RestoreRejected(f"{data_dir} is in use; stop the controller first") from error


async def _require_extends_backup(log: ArchivedLog, existing_head: Head, head: Head, config: ControllerConfig) -> None:
    """Raises `RestoreRejected` unless the existing log extends the log in the backup."""
    extends_backup = existing_head.nonce == head.nonce and existing_head.next_offset >= head.next_offset
    if extends_backup:
        # If the store has been trimmed past this offset, continuity is checked against the archive after the restore.
        with suppress(Trimmed):
            extends_backup = await log.store.hash_before(head.next_offset) == head.hash
    if not extends_backup:
        raise RestoreRejected(
            f"a different event log with {existing_head.next_offset} commits already exists, so "
            f"nothing was changed; to restore the backup, {log_removal_instructions(config)}"
        )


def log_removal_instructions(config: ControllerConfig) -> str:
    """Returns operator instructions for removing the configured event log."""
    if config.log.kind == "etcd" and config.log.endpoints:
        return f"stop all replicas and delete the etcd keys under {config.log.prefix}"
    return f"move everything except {KEY_DIRECTORY}/ out of {config.controller.data_dir}"


def format_backup_summary(backup: Backup) -> str:
    """Formats a one-line summary of a backup."""
    create_time = backup.create_time.ToDatetime().isoformat(" ", "seconds")
    return (
        f"{backup.controller} ({backup.domain}), created at {create_time} UTC by release "
        f"{backup.release}; commits: {backup.commits}, blob chunks: {backup.blobs}, payloads: "
        f"{backup.payloads}, files: {len(backup.files)}"
    )
