"""Encodes a backup member by member. The caller streams the bytes, so no temporary copy is written to disk."""

import hashlib
import tarfile

from google.protobuf.json_format import MessageToJson

from souverix.formats.backup.layout import CONTENT_ADDRESSED, MANIFEST, SUMS
from souverix.v1.backup_pb2 import Backup


class BackupWriter:
    """Encodes a plaintext backup. Each method returns the next bytes. Finish each member before starting the next."""

    def __init__(self, manifest: Backup) -> None:
        self._manifest = MessageToJson(manifest).encode()
        self._modified_s = manifest.create_time.seconds
        self._checksum_lines: list[str] = []
        self._name = ""
        self._member_size_bytes = self._written_bytes = 0
        self._hasher = hashlib.sha256()

    def start(self) -> bytes:
        """Returns the start of the archive, which contains the manifest."""
        return self.encode_member(MANIFEST, self._manifest)

    def encode_member(self, name: str, data: bytes) -> bytes:
        """Encodes a complete member."""
        return self.start_member(name, len(data)) + self.put(data)

    def start_member(self, name: str, size: int) -> bytes:
        """Returns a member's header. Add the content with `put`."""
        self._name, self._member_size_bytes, self._written_bytes = name, size, 0
        self._hasher = hashlib.sha256()
        entry = tarfile.TarInfo(name)
        entry.size, entry.mtime, entry.mode = size, self._modified_s, 0o600
        return entry.tobuf(tarfile.PAX_FORMAT)

    def put(self, data: bytes) -> bytes:
        """Encodes the next bytes of the current member. Raises `ValueError` if they exceed its declared size."""
        self._written_bytes += len(data)
        if self._written_bytes > self._member_size_bytes:
            raise ValueError(f"{self._name} exceeds its declared size of {self._member_size_bytes} bytes")
        self._hasher.update(data)
        if self._written_bytes == self._member_size_bytes:
            data += bytes(-self._member_size_bytes % tarfile.BLOCKSIZE)
            if not self._name.startswith(CONTENT_ADDRESSED):
                self._checksum_lines.append(f"{self._hasher.hexdigest()}  {self._name}\n")
        return data

    def finish(self) -> bytes:
        """Returns the checksum list and the end-of-archive marker."""
        sums = "".join(self._checksum_lines).encode()
        return self.encode_member(SUMS, sums) + bytes(2 * tarfile.BLOCKSIZE)
