"""The signing keys of controllers: Ed25519 (RFC 8032), in PEM files."""

from __future__ import annotations

from pathlib import Path

from federation.events.chain import key_id_of
from souverix.trust.durable_files import write_durably
from souverix.trust.errors import KeyUnreadable
from souverix.trust.keys import SigningKey, read_signing_key, to_pem


class Ed25519Signer:
    """A private signing key, held in memory."""

    def __init__(self, key: SigningKey) -> None:
        self._key = key
        self.public_key = key.public_key().public_bytes_raw()
        self.key_id = key_id_of(self.public_key)

    @classmethod
    def generate(cls) -> Ed25519Signer:
        """Returns a new key."""
        return cls(SigningKey.generate())

    @classmethod
    def load(cls, path: Path) -> Ed25519Signer:
        """Reads a PKCS #8 PEM file. Raises `OSError`, `KeyUnreadable`."""
        try:
            return cls(read_signing_key(path.read_bytes()))
        except KeyUnreadable as error:
            raise KeyUnreadable(f"{path}: {error}") from error

    def save(self, path: Path) -> None:
        """Writes the key as PKCS #8 PEM, readable by the owner only. Raises `FileExistsError`, `OSError`."""
        write_durably(path, to_pem(self._key), private=True, replace=False)

    def sign(self, message: bytes) -> bytes:
        """Returns the signature of a message, 64 bytes."""
        return self._key.sign(message)
