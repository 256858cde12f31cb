"""Reads and verifies a backup one chunk at a time. All sizes, names and the member order are untrusted."""

import hashlib
import tarfile
from collections.abc import Generator, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from typing import IO, Any, BinaryIO, NamedTuple

from google.protobuf.json_format import ParseError

from souverix.formats.backup.encryption import MAGIC, decrypt_file
from souverix.formats.backup.layout import (
    CHUNK_BYTES,
    CONTENT_ADDRESSED,
    FORMAT_VERSION,
    MANIFEST,
    MAX_MANIFEST_BYTES,
    SUMS,
    BackupEncrypted,
    InvalidBackup,
)
from souverix.protojson import parse_message_text
from souverix.trust.keys import EncryptionKey
from souverix.v1.backup_pb2 import Backup

#: Maximum size of the checksum list, enough for a one-terabyte log.
_MAX_SUMS_BYTES = 64 * 1024 * 1024


class BackupMember(NamedTuple):
    """A file in a backup archive. Its content is not verified until the reader has advanced past it."""

    name: str
    size: int
    chunks: Iterator[bytes]

    def content(self, max_bytes: int) -> bytes:
        """Returns the entire content. Raises `InvalidBackup` if it exceeds `max_bytes`."""
        if self.size > max_bytes:
            raise InvalidBackup(f"the backup is corrupt: {self.name} is too large ({self.size} bytes)")
        return b"".join(self.chunks)


class BackupReader:
    """Reads a backup file, decrypting it with `key` if it is encrypted.

    Raises:
        InvalidBackup: If the file is not a backup, has an unsupported format, or cannot be decrypted.
        BackupEncrypted: If the file is encrypted and `key` is None.
    """

    def __init__(self, file: BinaryIO, key: EncryptionKey | None = None) -> None:
        self._file = file
        file.seek(0)
        magic = file.read(len(MAGIC))
        if magic == MAGIC and key is None:
            raise BackupEncrypted("the backup is encrypted; specify its private key with --key-file")
        self._key = key if magic == MAGIC else None
        #: The manifest bytes as stored in the file.
        self.raw_manifest = self._read_manifest()
        try:
            #: The parsed manifest. It is unverified until all members have been read.
            self.manifest: Backup = parse_message_text(self.raw_manifest, Backup(), ignore_unknown_fields=True)
        except ParseError as error:
            raise InvalidBackup("the file is not a backup: its manifest cannot be parsed") from error
        if self.manifest.format_version != FORMAT_VERSION:
            raise InvalidBackup(
                f"the backup has format {self.manifest.format_version}, but this build reads format {FORMAT_VERSION}; "
                "restore it with the build that created it, or take a new backup"
            )

    def archive(self) -> Generator[bytes]:
        """Yields the entire tar archive in chunks. Raises `InvalidBackup`."""
        self._file.seek(0)
        if self._key is not None:
            yield from decrypt_file(self._file, self._key)
        else:
            yield from iter(partial(self._file.read, CHUNK_BYTES), b"")

    def members(self) -> Iterator[BackupMember]:
        """Yields all members except the manifest and the checksums, in archive order.

        The whole file has been verified once the iterator is exhausted. Raises `InvalidBackup` if the file is corrupt
        or truncated.
        """
        with closing(self.archive()) as archive:
            yield from self._verify_members(_read_members(archive))
            for _ in archive:  # Read to EOF to authenticate the final encrypted chunk.
                pass

    def _verify_members(self, members: Iterator[tuple[BackupMember, Any]]) -> Iterator[BackupMember]:
        digests: dict[str, str] = {}
        for member, hasher in members:
            if member.name == SUMS:
                _check_sums(member.content(_MAX_SUMS_BYTES), digests)
                return
            if member.name != MANIFEST:
                yield member
                for _ in member.chunks:
                    pass
            elif member.content(MAX_MANIFEST_BYTES) != self.raw_manifest:
                raise InvalidBackup("the backup is corrupt: it contains two different manifests")
            if not member.name.startswith(CONTENT_ADDRESSED):
                digests[member.name] = hasher.hexdigest()
            elif member.name.rpartition("/")[2] != hasher.hexdigest():
                raise InvalidBackup(f"the backup is corrupt: checksum mismatch in {member.name}")
        raise InvalidBackup("the backup is truncated or corrupt: the checksum list is missing")

    def _read_manifest(self) -> bytes:
        with closing(self.archive()) as archive:
            members = _read_members(archive)
            first_member = next(members, None)
            if first_member is None or first_member[0].name != MANIFEST:
                raise InvalidBackup("the file is not a backup")
            return first_member[0].content(MAX_MANIFEST_BYTES)


class _ChunkReader:
    """Adapts an iterator of chunks to the file interface that tarfile reads."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._buffer = memoryview(b"")

    def read(self, size: int) -> bytes:
        self._buffer = self._buffer or memoryview(next(self._chunks, b""))
        data, self._buffer = self._buffer[:size], self._buffer[size:]
        return bytes(data)


def _read_members(chunks: Iterator[bytes]) -> Iterator[tuple[BackupMember, Any]]:
    """Yields each member with a running SHA-256 of the bytes read from it. Extracts nothing to disk."""
    archive_file: Any = _ChunkReader(chunks)
    with _translate_tar_errors(), tarfile.open(fileobj=archive_file, mode="r|") as tar_file:
        archive: Any = tar_file
        while (entry := archive.next()) is not None:
            archive.members = []  # tarfile would otherwise cache every member.
            content = archive.extractfile(entry) if entry.isreg() else None
            if content is None:
                raise InvalidBackup(f"the backup is corrupt: {entry.name} is not a regular file")
            hasher = hashlib.sha256()
            yield BackupMember(entry.name, entry.size, _read_and_hash(content, hasher)), hasher


def _read_and_hash(content: IO[bytes], hasher: Any) -> Iterator[bytes]:
    with _translate_tar_errors():
        while chunk := content.read(CHUNK_BYTES):
            hasher.update(chunk)
            yield chunk


@contextmanager
def _translate_tar_errors() -> Iterator[None]:
    try:
        yield
    except tarfile.TarError as error:
        raise InvalidBackup(f"the file is not a backup, or is corrupt: {error}") from error


def _check_sums(checksum_file: bytes, computed_digests: Mapping[str, str]) -> None:
    """Compares the recorded checksums with the computed ones. Raises `InvalidBackup` on a mismatch."""
    recorded_digests = {
        name: digest
        for digest, _, name in (line.partition("  ") for line in checksum_file.decode(errors="replace").splitlines())
    }
    for name in (*computed_digests, *recorded_digests):
        if recorded_digests.get(name) != computed_digests.get(name):
            raise InvalidBackup(f"the backup is corrupt: checksum mismatch in {name}")
