"""Creates a consistent backup while the controller is running.

The log head is read first. Everything that a commit refers to is stored before the commit itself, so the keys, blobs
and payloads that are read afterwards are at least as recent as the log.
"""

import asyncio
import hashlib
import logging
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from controller.config.referenced_files import ReferencedFile, list_referenced_files
from controller.content.blobs import BlobStore, ChunkMissing
from controller.eventlog.archive.archived_log import ArchivedLog, read_segment_commits
from controller.eventlog.archive.directory import file_name
from controller.eventlog.archive.segment import Segment, build_segment, encode_segment
from controller.eventlog.errors import LogCorrupt
from controller.eventlog.port import EMPTY_HASH, Head
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import utc_now
from souverix.formats.backup.encryption import create_encryptor
from souverix.formats.backup.keys import format_recipient, parse_recipient
from souverix.formats.backup.layout import BLOBS, FILES, FORMAT_VERSION, LOG, OWNERS, PAYLOADS
from souverix.formats.backup.writer import BackupWriter
from souverix.payloads.files import CHUNK_BYTES, PayloadStore, run_disk_io
from souverix.trust.bounded_files import read_bounded
from souverix.trust.keys import EncryptionKey
from souverix.v1.backup_pb2 import Backup, BackupOmission
from souverix.version import VERSION

_log = logging.getLogger(__name__)

#: Maximum size of a file referenced by the configuration. Key, certificate and password files are far smaller.
MAX_FILE_BYTES = 4 * 1024 * 1024

#: Prefixes of the settings whose files are not sent to a new replica, which uses its key store instead.
_NOT_FOR_REPLICAS = ("tls.", "ca.", "trust.signing_key", "keys.identity")


@dataclass(frozen=True, slots=True)
class BackupSources:
    """The stores and files from which a backup is assembled."""

    replica: Replica
    blobs: BlobStore
    payloads: PayloadStore
    #: The replica's configuration file, or None if it was started without one.
    configuration: Path | None


class BackupBuilder:
    """Builds one backup. Call `prepare` to get the manifest, then iterate over `chunks` to get the file's contents.

    If `replica_files` is given, the backup is for a joining replica, and includes those files and the controller's
    secrets.
    """

    def __init__(
        self,
        sources: BackupSources,
        recipient: bytes | None = None,
        *,
        with_payloads: bool = True,
        replica_files: Mapping[str, bytes] | None = None,
    ) -> None:
        self._sources = sources
        self._log = sources.replica.log
        encrypt_to = sources.replica.config.backup.encrypt_to
        configured_key = parse_recipient(encrypt_to) if encrypt_to else None
        self._recipient = recipient or configured_key
        #: Secrets are included only if the backup is encrypted to the configured key, regardless of who requests it.
        self._has_secrets = configured_key is not None and self._recipient == configured_key
        #: A single-use key that lets the test restore decrypt this backup. None if the backup is not encrypted.
        self.key = EncryptionKey.generate() if self._recipient else None
        self._with_payloads = with_payloads
        self._head = Head(0, b"", b"")
        self._is_for_replica = replica_files is not None
        self._files = dict(replica_files or {})
        self._digests: list[str] = []
        self._payloads: dict[str, int] = {}
        self._writer: BackupWriter | None = None

    async def prepare(self) -> Backup:
        """Selects the backup's contents and returns its manifest. Raises `LogError` or `OSError` if a read fails."""
        sources, replica = self._sources, self._sources.replica
        identity = replica.config.controller
        backup = Backup(
            format_version=FORMAT_VERSION,
            controller=identity.id,
            domain=identity.domain,
            replica=identity.replica,
            release=VERSION,
            # A standby learns of a new incarnation from the log.
            incarnation=replica.state.get_own_incarnation(replica.incarnation),
        )
        backup.create_time.FromDatetime(utc_now())
        self._head = head = await replica.continuity.read_head()
        backup.commits, backup.log_hash, backup.log_nonce = head.next_offset, head.hash, head.nonce
        await replica.keys.fetch()  # A standby may not have the keys for the latest commits yet.
        backup.omissions.extend(await asyncio.to_thread(self._read_files))
        self._digests = await asyncio.to_thread(sources.blobs.digests)
        payload_digests = await run_disk_io(sources.payloads.list_retained)
        if self._with_payloads:
            self._payloads = payload_digests
        elif payload_digests:
            backup.omissions.add(subject="payloads", reason="excluded by request")
        backup.files.extend(self._files)
        backup.blobs, backup.payloads = len(self._digests), len(self._payloads)
        storage = replica.log_storage
        backup.estimated_bytes = (
            (storage.archive_bytes if storage else 0)
            + (storage.store.file_bytes if storage and storage.store else 0)
            + await asyncio.to_thread(sources.blobs.size_bytes)
            + sum(self._payloads.values())
        )
        if self._recipient:
            backup.encryption.recipient = format_recipient(self._recipient)
        self._writer = BackupWriter(backup)
        return backup

    async def chunks(self) -> AsyncGenerator[bytes]:
        """Yields the backup file in chunks, encrypted if there is a recipient.

        The work is throttled so that the controller stays responsive. Raises `LogError` or `OSError` if a read fails.
        """
        async with aclosing(self._archive_chunks()) as chunks:
            if self._recipient is None or self.key is None:
                async for chunk in chunks:
                    yield chunk
                return
            recipients = (self._recipient, self.key.public_key().public_bytes_raw())
            with closing(create_encryptor(recipients)) as stream:
                async for chunk in chunks:
                    for start in range(0, len(chunk), CHUNK_BYTES):
                        yield stream.update(chunk[start : start + CHUNK_BYTES])
                        await asyncio.sleep(0)
                yield stream.update(b"")

    async def _archive_chunks(self) -> AsyncGenerator[bytes]:
        """Yields the unencrypted archive: configuration files, log segments, blobs and payloads."""
        writer, sources = self.writer, self._sources
        yield writer.start()
        for setting, data in self._files.items():
            yield writer.encode_member(f"{FILES}{setting}", data)
        head = Head(0, EMPTY_HASH, self._head.nonce)
        while head.next_offset < self._head.next_offset:
            start_s = time.monotonic()
            segment, data = await self._read_next_segment(head)
            encoded_member = await asyncio.to_thread(writer.encode_member, f"{LOG}{file_name(segment)}", data)
            # Sleep for as long as the work took, so that the backup uses at most half of the CPU and disk time.
            await asyncio.sleep(time.monotonic() - start_s)
            yield encoded_member
            head = Head(segment.end, segment.hash_after, head.nonce)
        if head != self._head:
            raise LogCorrupt(f"log hash mismatch at offset {head.next_offset}")
        yield writer.encode_member(OWNERS, await sources.blobs.owners.dump())
        for digest in self._digests:
            # Skip corrupt blobs. The controller treats them as missing and requests them again.
            with suppress(ChunkMissing):
                data = await sources.blobs.get(digest)
                yield writer.encode_member(f"{BLOBS}{digest.removeprefix('sha256:')}", data)
        for digest, size_bytes in self._payloads.items():
            async with aclosing(self._payload_chunks(digest, size_bytes)) as chunks:
                async for chunk in chunks:
                    yield chunk
        yield writer.finish()

    @property
    def writer(self) -> BackupWriter:
        """The archive writer. Raises `RuntimeError` if `prepare` has not been called."""
        if self._writer is None:
            raise RuntimeError("the backup has not been prepared")
        return self._writer

    def _read_files(self) -> list[BackupOmission]:
        """Reads the configuration file and the files that it references. Returns the files that were omitted."""
        omissions = []
        sources = self._sources
        files = list(list_referenced_files(sources.replica.config))
        if sources.configuration is not None:
            files.insert(0, ReferencedFile("configuration", sources.configuration, False))
        for setting, path, is_secret in files:
            is_replaced = self._is_for_replica and setting.startswith(_NOT_FOR_REPLICAS)
            if is_replaced or setting in self._files or not path.exists():
                continue
            if is_secret and not (self._has_secrets or self._is_for_replica):
                reason = (
                    f"{path} contains secrets, so it is included only in backups encrypted to the key in "
                    "backup.encrypt_to"
                )
                omissions.append(BackupOmission(subject=setting, reason=reason))
            else:
                self._files[setting] = read_bounded(path, MAX_FILE_BYTES)
        return omissions

    async def _read_next_segment(self, head: Head) -> tuple[Segment, bytes]:
        """Returns the log segment that follows `head` and its encoded form, reusing an archive file if possible.

        If old events are pruned during the backup, the segment may start before `head`. It then supersedes the earlier
        segments that it overlaps.
        """
        log, end_offset = self._log, self._head.next_offset
        archived_segment = await log.read_segment_file(head.next_offset) if isinstance(log, ArchivedLog) else None
        if archived_segment is not None and archived_segment[0].end <= end_offset:
            return archived_segment
        commits, _ = await read_segment_commits(log, head.next_offset, end_offset)
        segment = build_segment(head.nonce, head.hash, commits)
        return segment, await asyncio.to_thread(encode_segment, segment, commits)

    async def _payload_chunks(self, digest: str, size_bytes: int) -> AsyncGenerator[bytes]:
        """Yields a payload as an archive member. Skips payloads that are corrupt or have been deleted."""
        try:
            file = await run_disk_io(self._sources.payloads.open, digest)
        except FileNotFoundError:
            return
        with file:
            if await run_disk_io(_compute_file_digest, file) != digest:
                _log.error("skipping a corrupt payload in the backup", extra={"digest": digest})
                return
            yield self.writer.start_member(f"{PAYLOADS}{digest.removeprefix('sha256:')}", size_bytes)
            while data := await run_disk_io(file.read, CHUNK_BYTES):
                yield self.writer.put(data)


def _compute_file_digest(file: BinaryIO) -> str:
    """Computes a file's SHA-256 digest and rewinds the file."""
    hasher = hashlib.sha256()
    while data := file.read(CHUNK_BYTES):
        hasher.update(data)
    file.seek(0)
    return f"sha256:{hasher.hexdigest()}"
