"""Writes a backup, member by member. The caller sends the bytes on: no second copy is on the disk."""

from __future__ import annotations

import hashlib
import tarfile

from google.protobuf.json_format import MessageToJson

from souverix.formats.backup.layout import MANIFEST, NAMED_BY_CONTENT, SUMS
from souverix.v1.backup_pb2 import Backup


class BackupWriter:
    """Encodes one backup in clear. Each method returns the next bytes. Members must be complete, and in order."""

    def __init__(self, manifest: Backup) -> None:
        self._manifest = MessageToJson(manifest).encode()
        self._modified_s = manifest.create_time.seconds
        self._sums: list[str] = []
        self._name = ""
        self._size = self._written = 0
        self._hasher = hashlib.sha256()

    def begin(self) -> bytes:
        """The beginning of the file, with the manifest."""
        return self.member(MANIFEST, self._manifest)

    def member(self, name: str, data: bytes) -> bytes:
        """A whole member."""
        return self.begin_member(name, len(data)) + self.put(data)

    def begin_member(self, name: str, size: int) -> bytes:
        """The beginning of a member, whose content follows by `put`."""
        self._name, self._size, self._written = name, size, 0
        self._hasher = hashlib.sha256()
        entry = tarfile.TarInfo(name)
        entry.size, entry.mtime, entry.mode = size, self._modified_s, 0o600
        return entry.tobuf(tarfile.PAX_FORMAT)

    def put(self, data: bytes) -> bytes:
        """The next bytes of a member. Raises `ValueError` if the member gets longer than it was to be."""
        self._written += len(data)
        if self._written > self._size:
            raise ValueError(f"{self._name} has more than {self._size} bytes")
        self._hasher.update(data)
        if self._written == self._size:
            data += bytes(-self._size % tarfile.BLOCKSIZE)
            if not self._name.startswith(NAMED_BY_CONTENT):
                self._sums.append(f"{self._hasher.hexdigest()}  {self._name}\n")
        return data

    def finish(self) -> bytes:
        """The checksums, and the end of the file."""
        sums = "".join(self._sums).encode()
        return self.member(SUMS, sums) + bytes(2 * tarfile.BLOCKSIZE)
