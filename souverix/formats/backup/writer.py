"""Writes a backup, member by member. The caller sends the bytes on: no second copy is on the disk."""

from __future__ import annotations

import hashlib
import tarfile

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
from google.protobuf.json_format import MessageToJson

from souverix.formats.backup.encryption import Encryptor, header, key_for
from souverix.formats.backup.layout import MANIFEST, NAMED_BY_CONTENT, SUMS
from souverix.trust.keys import EncryptionKey
from souverix.v1.backup_pb2 import Backup


class BackupWriter:
    """Encodes one backup. Each method returns the next bytes of the file. Members must be complete, and in order.

    With a `recipient`, the backup is encrypted, and `manifest.encryption` is set.
    """

    def __init__(self, manifest: Backup, recipient: X25519PublicKey | None = None) -> None:
        #: The backup's own private key; None if it is not encrypted.
        self.key: EncryptionKey | None = None
        if recipient is not None:
            self.key, encryption = key_for(recipient)
            manifest.encryption.CopyFrom(encryption)
        self._manifest = MessageToJson(manifest).encode()
        self._modified_s = manifest.create_time.seconds
        self._encryptor = (
            Encryptor(self._manifest, self.key.public_key()) if self.key is not None else None
        )
        self._sums: list[str] = []
        self._name = ""
        self._size = self._written = 0
        self._hasher = hashlib.sha256()

    def begin(self) -> bytes:
        """The beginning of the file, with the manifest."""
        begun = header(self._manifest) if self._encryptor is not None else b""
        return begun + self.member(MANIFEST, self._manifest)

    def member(self, name: str, data: bytes) -> bytes:
        """A whole member."""
        return self.begin_member(name, len(data)) + self.put(data)

    def begin_member(self, name: str, size: int) -> bytes:
        """The beginning of a member, whose content follows by `put`."""
        self._name, self._size, self._written = name, size, 0
        self._hasher = hashlib.sha256()
        entry = tarfile.TarInfo(name)
        entry.size, entry.mtime, entry.mode = size, self._modified_s, 0o600
        return self._stored(entry.tobuf(tarfile.PAX_FORMAT))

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
        return self._stored(data)

    def finish(self) -> bytes:
        """The checksums, and the end of the file."""
        sums = "".join(self._sums).encode()
        ended = self.member(SUMS, sums) + self._stored(bytes(2 * tarfile.BLOCKSIZE))
        return ended + (self._encryptor.finish() if self._encryptor is not None else b"")

    def _stored(self, plain: bytes) -> bytes:
        return self._encryptor.update(plain) if self._encryptor is not None else plain
