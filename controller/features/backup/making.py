"""Makes a backup while the controller works.

The log decides what belongs together: its end is read first, and whatever its commits name was stored before them. So
everything that is read later exists, and is at least as new.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from controller.config.named_files import ReferencedFile, list_referenced_files
from controller.eventlog.archive.archived_log import ArchivedLog, read_segment_commits
from controller.eventlog.archive.directory import file_name
from controller.eventlog.archive.segment import Segment, build_segment, encode_segment
from controller.eventlog.errors import LogCorrupt
from controller.eventlog.port import EMPTY_HASH, Head
from controller.replica.blobs import BlobStore, ChunkMissing
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import utc_now
from souverix.formats.backup.encryption import create_encryptor
from souverix.formats.backup.keys import format_recipient, parse_recipient
from souverix.formats.backup.layout import BLOBS, FILES, FORMAT_VERSION, LOG, OWNERS, PAYLOADS
from souverix.formats.backup.writer import BackupWriter
from souverix.payloads.files import PIECE_BYTES, PayloadStore, on_disk
from souverix.trust.bounded_files import read_bounded
from souverix.trust.keys import EncryptionKey
from souverix.v1.backup_pb2 import Backup, BackupOmission
from souverix.version import VERSION

_log = logging.getLogger(__name__)

#: Largest file that a configuration may name, in bytes. Those with keys, certificates or passwords are far smaller.
MAX_FILE_BYTES = 4 * 1024 * 1024

#: How the settings begin whose files a new replica does not get: its key store takes their place.
_NOT_FOR_REPLICAS = ("tls.", "authority.", "trust.signing_key", "keys.identity")


@dataclass(frozen=True, slots=True)
class BackupSources:
    """Where the parts of a replica's backup are."""

    replica: Replica
    blobs: BlobStore
    payloads: PayloadStore
    #: The replica's configuration file; None if it was not started from a file.
    configuration: Path | None


class BackupMaker:
    """One backup. `begin` says what it will hold, `pieces` yields the file.

    With `replica_files`, the recipient is a new replica. It gets these files, and the controller's secrets.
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
        configured = sources.replica.config.backup.encrypt_to
        configured_key = parse_recipient(configured) if configured else None
        self._recipient = recipient or configured_key
        #: Secrets leave the host only for the owner of the key in the configuration, whoever asks for the backup.
        self._has_secrets = configured_key is not None and self._recipient == configured_key
        #: A second key that opens this backup alone, for its restore on trial. None if it is not encrypted.
        self.key = EncryptionKey.generate() if self._recipient else None
        self._with_payloads = with_payloads
        self._head = Head(0, b"", b"")
        self._is_for_replica = replica_files is not None
        self._files = dict(replica_files or {})
        self._digests: list[str] = []
        self._payloads: dict[str, int] = {}
        self._writer: BackupWriter | None = None

    async def begin(self) -> Backup:
        """Chooses what the backup will hold. Raises `LogError`, `OSError`."""
        sources, replica = self._sources, self._sources.replica
        identity = replica.config.controller
        backup = Backup(
            format_version=FORMAT_VERSION,
            controller=identity.id,
            domain=identity.domain,
            replica=identity.replica,
            release=VERSION,
            # A standby learns of a new incarnation from the log.
            incarnation=max(replica.incarnation, replica.state.own_incarnation()),
        )
        backup.create_time.FromDatetime(utc_now())
        self._head = head = await replica.continuity.read_head()
        backup.commits, backup.log_hash, backup.log_nonce = head.next_offset, head.hash, head.nonce
        await replica.keys.fetch()  # A standby may not have the keys of the last commits yet.
        backup.omissions.extend(await asyncio.to_thread(self._read_files))
        self._digests = await asyncio.to_thread(sources.blobs.digests)
        payload_digests = await on_disk(sources.payloads.kept)
        if self._with_payloads:
            self._payloads = payload_digests
        elif payload_digests:
            backup.omissions.add(subject="payloads", reason="left out on request")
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

    async def pieces(self) -> AsyncGenerator[bytes, None]:
        """Yields the file. Gives way to other work. Raises `LogError`, `OSError`."""
        async with aclosing(self._archive()) as pieces:
            if self._recipient is None or self.key is None:
                async for piece in pieces:
                    yield piece
                return
            readers = (self._recipient, self.key.public_key().public_bytes_raw())
            with closing(create_encryptor(readers)) as stream:
                async for piece in pieces:
                    for start in range(0, len(piece), PIECE_BYTES):
                        yield stream.update(piece[start : start + PIECE_BYTES])
                        await asyncio.sleep(0)
                yield stream.update(b"")

    async def _archive(self) -> AsyncGenerator[bytes, None]:
        writer, sources = self.writer, self._sources
        yield writer.begin()
        for setting, data in self._files.items():
            yield writer.member(f"{FILES}{setting}", data)
        head = Head(0, EMPTY_HASH, self._head.nonce)
        while head.next_offset < self._head.next_offset:
            began_s = time.monotonic()
            segment, data = await self._segment(head)
            encoded = await asyncio.to_thread(writer.member, f"{LOG}{file_name(segment)}", data)
            # Leave half of the time to others, who compete for the interpreter and the disk.
            await asyncio.sleep(time.monotonic() - began_s)
            yield encoded
            head = Head(segment.end, segment.hash_after, head.nonce)
        if head != self._head:
            raise LogCorrupt(f"the log does not come to its hash at {head.next_offset}")
        yield writer.member(OWNERS, await sources.blobs.owners.dump())
        for digest in self._digests:
            # A damaged blob is as good as none: the controller requests it again.
            with suppress(ChunkMissing):
                data = await sources.blobs.get(digest)
                yield writer.member(f"{BLOBS}{digest.removeprefix('sha256:')}", data)
        for digest, size_bytes in self._payloads.items():
            async with aclosing(self._payload(digest, size_bytes)) as pieces:
                async for piece in pieces:
                    yield piece
        yield writer.finish()

    @property
    def writer(self) -> BackupWriter:
        """The writer of the archive. Raises `RuntimeError` before `begin`."""
        if self._writer is None:
            raise RuntimeError("the backup has not begun")
        return self._writer

    def _read_files(self) -> list[BackupOmission]:
        """Reads the configuration and the files that it names. Returns what is left out."""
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
                reason = f"{path} is secret, and leaves this host only encrypted for the key in backup.encrypt_to"
                omissions.append(BackupOmission(subject=setting, reason=reason))
            else:
                self._files[setting] = read_bounded(path, MAX_FILE_BYTES)
        return omissions

    async def _segment(self, head: Head) -> tuple[Segment, bytes]:
        """Returns the next part of the log as a file of its archive. Where it is archived, this is the same file.

        Old events may be removed meanwhile. The file may then begin earlier, and replaces those before it.
        """
        log, end = self._log, self._head.next_offset
        archived = await log.file_at(head.next_offset) if isinstance(log, ArchivedLog) else None
        if archived is not None and archived[0].end <= end:
            return archived
        commits, _ = await read_segment_commits(log, head.next_offset, end)
        segment = build_segment(head.nonce, head.hash, commits)
        return segment, await asyncio.to_thread(encode_segment, segment, commits)

    async def _payload(self, digest: str, size_bytes: int) -> AsyncGenerator[bytes, None]:
        """Yields a payload. One that was deleted meanwhile is left out."""
        try:
            file = await on_disk(self._sources.payloads.open, digest)
        except FileNotFoundError:
            return
        with file:
            if await on_disk(_digest_in, file) != digest:
                _log.error("skipping a corrupt payload in the backup", extra={"digest": digest})
                return
            yield self.writer.begin_member(
                f"{PAYLOADS}{digest.removeprefix('sha256:')}", size_bytes
            )
            while data := await on_disk(file.read, PIECE_BYTES):
                yield self.writer.put(data)


def _digest_in(file: BinaryIO) -> str:
    """Returns the digest of a file, and goes back to its beginning."""
    hasher = hashlib.sha256()
    while data := file.read(PIECE_BYTES):
        hasher.update(data)
    file.seek(0)
    return f"sha256:{hasher.hexdigest()}"
