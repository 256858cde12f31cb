"""Encrypts backups in pieces by HPKE (RFC 9180), as bundles are: X25519, HKDF-SHA256, AES-256-GCM.

    magic | length | manifest in clear | length | piece | length | piece | …

Each backup has a key pair of its own. Its private key is in the manifest, encrypted for the recipient. So a controller
that knows only the recipient's public key can still read back the backup that it has just made. Every piece is bound to
the manifest and to its place, and the last one is marked: pieces cannot be changed, moved, or cut off at the end.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator
from typing import BinaryIO

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from souverix.formats.backup.layout import MAX_MANIFEST_BYTES, PIECE_BYTES, BackupRefused
from souverix.formats.bundle.encryption import SUITE, recipient_key_id
from souverix.trust.keys import EncryptionKey
from souverix.v1.backup_pb2 import BackupEncryption

MAGIC = b"SVXBACKUP1\n"

_KEY_INFO = b"souverix.backup.key.v1"
_PIECE_INFO = b"souverix.backup.piece.v1/"
_LENGTH = struct.Struct(">I")
#: This bit of the length marks the last piece.
_LAST = 1 << 31
#: Bytes that the encryption adds to a piece: a public key made for it, and the tag of AES-GCM.
_ADDED_BYTES = 32 + 16


def is_recipient(public_key: bytes) -> bool:
    """Tells whether a backup can be encrypted for a key. For some, such as all zeros, X25519 gives no secret."""
    try:
        key_for(X25519PublicKey.from_public_bytes(public_key))
    except ValueError:
        return False
    return True


def key_for(recipient: X25519PublicKey) -> tuple[EncryptionKey, BackupEncryption]:
    """A new key pair for a backup, and what its manifest says about it."""
    key = EncryptionKey.generate()
    return key, BackupEncryption(
        recipient_key_id=recipient_key_id(recipient.public_bytes_raw()),
        public_key=key.public_key().public_bytes_raw(),
        encrypted_private_key=SUITE.encrypt(key.private_bytes_raw(), recipient, _KEY_INFO),
    )


def backup_key(encryption: BackupEncryption, key: EncryptionKey | None) -> EncryptionKey:
    """The private key of a backup. `key` is the recipient's, or already the backup's own. Raises `BackupRefused`."""
    required_key = f"the private key with the id {encryption.recipient_key_id}"
    if key is None:
        raise BackupRefused(f"the backup is encrypted: give {required_key}")
    public = key.public_key().public_bytes_raw()
    if public == encryption.public_key:
        return key
    try:
        return X25519PrivateKey.from_private_bytes(
            SUITE.decrypt(encryption.encrypted_private_key, key, _KEY_INFO)
        )
    except (InvalidTag, ValueError) as error:
        raise BackupRefused(
            f"the key {recipient_key_id(public)} does not open the backup: it needs {required_key}"
        ) from error


class Encryptor:
    """Encrypts a backup with this manifest. Keeps at most one piece."""

    def __init__(self, manifest: bytes, key: X25519PublicKey) -> None:
        self._key = key
        self._context = _PieceContext(manifest)
        self._buffer = bytearray()

    def update(self, plain: bytes) -> bytes:
        """Adds bytes to the backup. Returns the pieces that are complete."""
        self._buffer += plain
        pieces = []
        while len(self._buffer) > PIECE_BYTES:
            pieces.append(self._piece(bytes(self._buffer[:PIECE_BYTES]), 0))
            del self._buffer[:PIECE_BYTES]
        return b"".join(pieces)

    def finish(self) -> bytes:
        """Returns the last piece."""
        return self._piece(bytes(self._buffer), _LAST)

    def _piece(self, plain: bytes, mark: int) -> bytes:
        stored = SUITE.encrypt(plain, self._key, self._context.next(bool(mark)))
        return _LENGTH.pack(len(stored) | mark) + stored


class Decrypted:
    """Reads the archive in an encrypted file, which stands behind its manifest."""

    def __init__(self, file: BinaryIO, manifest: bytes, key: EncryptionKey) -> None:
        self._pieces = self._decrypt(file, _PieceContext(manifest), key)
        self._rest = b""

    def read(self, size: int) -> bytes:
        """The next bytes, at most `size`; empty at the end. Raises `BackupRefused`."""
        while not self._rest:
            piece = next(self._pieces, None)
            if piece is None:
                return b""
            self._rest = piece
        found, self._rest = self._rest[:size], self._rest[size:]
        return found

    @staticmethod
    def _decrypt(file: BinaryIO, context: _PieceContext, key: EncryptionKey) -> Iterator[bytes]:
        is_last = False
        while not is_last:
            length = _read_length(file)
            is_last, length = bool(length & _LAST), length & ~_LAST
            if length > PIECE_BYTES + _ADDED_BYTES:
                raise BackupRefused("the backup is damaged")
            stored = _read(file, length)
            try:
                yield SUITE.decrypt(stored, key, context.next(is_last))
            except (InvalidTag, ValueError) as error:
                raise BackupRefused("the backup is damaged, or was changed") from error
        if file.read(1):
            raise BackupRefused("the backup is damaged: something follows its end")


class _PieceContext:
    """Names each piece of one backup."""

    def __init__(self, manifest: bytes) -> None:
        self._backup = hashlib.sha256(manifest).digest()
        self._at = 0

    def next(self, is_last: bool) -> bytes:
        self._at += 1
        return _PIECE_INFO + self._backup + struct.pack(">Q?", self._at, is_last)


def header(manifest: bytes) -> bytes:
    """The beginning of an encrypted file."""
    return MAGIC + _LENGTH.pack(len(manifest)) + manifest


def read_header(file: BinaryIO) -> bytes:
    """The manifest in clear, behind the magic number. Raises `BackupRefused`."""
    length = _read_length(file)
    if length > MAX_MANIFEST_BYTES:
        raise BackupRefused("the backup is damaged: its manifest is too large")
    return _read(file, length)


def _read_length(file: BinaryIO) -> int:
    length: int = _LENGTH.unpack(_read(file, _LENGTH.size))[0]
    return length


def _read(file: BinaryIO, size: int) -> bytes:
    data = file.read(size)
    if len(data) < size:
        raise BackupRefused("the backup is truncated: copy it again")
    return data
