"""Reads and verifies a backup. It keeps one piece in memory, and trusts no size, name or order that the file states."""

from __future__ import annotations

import hashlib
import tarfile
from collections.abc import Generator, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from typing import IO, Any, BinaryIO, NamedTuple

from google.protobuf.json_format import Parse, ParseError

from souverix.formats.backup.encryption import MAGIC, decrypted
from souverix.formats.backup.layout import (
    FORMAT_VERSION,
    MANIFEST,
    MAX_MANIFEST_BYTES,
    NAMED_BY_CONTENT,
    PIECE_BYTES,
    SUMS,
    BackupEncrypted,
    BackupRefused,
)
from souverix.trust.keys import EncryptionKey
from souverix.v1.backup_pb2 import Backup

#: Largest list of checksums, in bytes: that of a log of a terabyte.
_MAX_SUMS_BYTES = 64 * 1024 * 1024


class Member(NamedTuple):
    """A member of a backup. Its content is verified once all `pieces` are read and the next member is asked for."""

    name: str
    size: int
    pieces: Iterator[bytes]

    def content(self, max_bytes: int) -> bytes:
        """The whole content. Raises `BackupRefused` if it is longer than `max_bytes` bytes."""
        if self.size > max_bytes:
            raise BackupRefused(f"the backup is damaged: {self.name} has {self.size} bytes")
        return b"".join(self.pieces)


class BackupReader:
    """A backup in a file. `key` opens it if it is encrypted.

    Raises `BackupRefused` if the file is no backup, has another format, or the key does not open it.
    Raises `BackupEncrypted` without a key.
    """

    def __init__(self, file: BinaryIO, key: EncryptionKey | None = None) -> None:
        self._file = file
        file.seek(0)
        beginning = file.read(len(MAGIC))
        if beginning == MAGIC and key is None:
            raise BackupEncrypted("the backup is encrypted: give its private key with --key-file")
        self._key = key if beginning == MAGIC else None
        #: The manifest, as it is in the file.
        self.raw_manifest = self._read_manifest()
        try:
            #: What the backup says about itself. It is proven once all members are read.
            self.manifest: Backup = Parse(self.raw_manifest, Backup(), ignore_unknown_fields=True)
        except (ParseError, UnicodeDecodeError) as error:
            raise BackupRefused("the file is not a backup: its manifest cannot be read") from error
        if self.manifest.format_version != FORMAT_VERSION:
            raise BackupRefused(
                f"the backup has format {self.manifest.format_version}, but this build reads format {FORMAT_VERSION}; "
                "restore it with the build that created it, or take a new backup"
            )

    def archive(self) -> Generator[bytes, None, None]:
        """Yields the tar archive in pieces, from its beginning. Raises `BackupRefused`."""
        self._file.seek(0)
        if self._key is not None:
            yield from decrypted(self._file, self._key)
        else:
            yield from iter(partial(self._file.read, PIECE_BYTES), b"")

    def members(self) -> Iterator[Member]:
        """Yields all members except the manifest and the checksums, in the order of the file.

        After the last one, the whole file is proven to be what was written. Raises `BackupRefused`, also for a file
        that ends too early.
        """
        with closing(self.archive()) as archive:
            yield from self._verified(_members_in(archive))
            for _ in archive:  # The encryption has an end of its own.
                pass

    def _verified(self, members: Iterator[tuple[Member, Any]]) -> Iterator[Member]:
        found: dict[str, str] = {}
        for member, hasher in members:
            if member.name == SUMS:
                _check_sums(member.content(_MAX_SUMS_BYTES), found)
                return
            if member.name != MANIFEST:
                yield member
                for _ in member.pieces:
                    pass
            elif member.content(MAX_MANIFEST_BYTES) != self.raw_manifest:
                raise BackupRefused("the backup is damaged: its two manifests differ")
            if not member.name.startswith(NAMED_BY_CONTENT):
                found[member.name] = hasher.hexdigest()
            elif member.name.rpartition("/")[2] != hasher.hexdigest():
                raise BackupRefused(f"the backup is damaged in {member.name}")
        raise BackupRefused("the backup is truncated or damaged: its end is missing")

    def _read_manifest(self) -> bytes:
        with closing(self.archive()) as archive:
            members = _members_in(archive)
            first = next(members, None)
            if first is None or first[0].name != MANIFEST:
                raise BackupRefused("the file is not a backup")
            return first[0].content(MAX_MANIFEST_BYTES)


class _Joined:
    """Pieces as a file that tarfile reads."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = filter(None, pieces)
        self._rest = memoryview(b"")

    def read(self, size: int) -> bytes:
        self._rest = self._rest or memoryview(next(self._pieces, b""))
        data, self._rest = self._rest[:size], self._rest[size:]
        return bytes(data)


def _members_in(pieces: Iterator[bytes]) -> Iterator[tuple[Member, Any]]:
    """Yields each member with the SHA-256 of what was read of it. Nothing is extracted to a path in the file."""
    archive_file: Any = _Joined(pieces)
    with _as_refusals(), tarfile.open(fileobj=archive_file, mode="r|") as opened:
        archive: Any = opened
        while (entry := archive.next()) is not None:
            archive.members = []  # tarfile would remember every member
            content = archive.extractfile(entry) if entry.isreg() else None
            if content is None:
                raise BackupRefused(f"the backup is damaged: {entry.name} is not a file")
            hasher = hashlib.sha256()
            yield Member(entry.name, entry.size, _pieces(content, hasher)), hasher


def _pieces(content: IO[bytes], hasher: Any) -> Iterator[bytes]:
    with _as_refusals():
        while piece := content.read(PIECE_BYTES):
            hasher.update(piece)
            yield piece


@contextmanager
def _as_refusals() -> Iterator[None]:
    try:
        yield
    except tarfile.TarError as error:
        raise BackupRefused(f"the file is not a backup, or is damaged: {error}") from error


def _check_sums(sums: bytes, found: Mapping[str, str]) -> None:
    """Compares the checksums in a backup with those of its members. Raises `BackupRefused`."""
    stated = {
        name: digest
        for digest, _, name in (
            line.partition("  ") for line in sums.decode(errors="replace").splitlines()
        )
    }
    for name in (*found, *stated):
        if stated.get(name) != found.get(name):
            raise BackupRefused(f"the backup is damaged in {name}")
