"""Reads and verifies a backup. It keeps one piece in memory, and trusts no size, name or order that the file states."""

from __future__ import annotations

import hashlib
import tarfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import IO, Any, BinaryIO, NamedTuple

from google.protobuf.json_format import Parse, ParseError

from souverix.formats.backup.encryption import MAGIC, Decrypted, backup_key, read_header
from souverix.formats.backup.layout import (
    MANIFEST,
    MAX_MANIFEST_BYTES,
    NAMED_BY_CONTENT,
    PIECE_BYTES,
    SUMS,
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
    """A backup in a file. `key` opens it if it is encrypted; the manifest can be read without it.

    Raises `BackupRefused` if the file is no backup.
    """

    def __init__(self, file: BinaryIO, key: EncryptionKey | None = None) -> None:
        self._file = file
        self._key = key
        file.seek(0)
        self._is_encrypted = file.read(len(MAGIC)) == MAGIC
        #: The manifest, as it is in the file.
        self.raw_manifest = read_header(file) if self._is_encrypted else self._read_manifest()
        try:
            #: What the backup says about itself. It is proven once all members are read.
            self.manifest: Backup = Parse(self.raw_manifest, Backup(), ignore_unknown_fields=True)
        except (ParseError, UnicodeDecodeError) as error:
            raise BackupRefused("the file is not a backup: its manifest cannot be read") from error

    def decrypted(self) -> BinaryIO | Decrypted:
        """The tar archive, from its beginning. Raises `BackupRefused` if the key does not open it."""
        self._file.seek(0)
        if not self._is_encrypted:
            return self._file
        self._file.seek(len(MAGIC))
        read_header(self._file)
        return Decrypted(
            self._file, self.raw_manifest, backup_key(self.manifest.encryption, self._key)
        )

    def members(self) -> Iterator[Member]:
        """Yields all members except the manifest and the checksums, in the order of the file.

        After the last one, the whole file is proven to be what was written. Raises `BackupRefused`, also for a file
        that ends too early.
        """
        found: dict[str, str] = {}
        for member, hasher in self._raw_members():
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
        first = next(self._raw_members(), None)
        if first is None or first[0].name != MANIFEST:
            raise BackupRefused("the file is not a backup")
        return first[0].content(MAX_MANIFEST_BYTES)

    def _raw_members(self) -> Iterator[tuple[Member, Any]]:
        """Yields each member with the SHA-256 of what was read of it. Nothing is extracted to a path in the file."""
        archive_file: Any = self.decrypted()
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
