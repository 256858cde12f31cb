"""Controller signing keys: Ed25519 (RFC 8032), stored in PEM files."""

from pathlib import Path

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

# Imported on first use, because it would slow down every start.
lazy from nacl.bindings import crypto_core_ed25519_BYTES, crypto_core_ed25519_is_valid_point

from federation.errors import InvalidField
from federation.events.chain import compute_key_id
from souverix.files import write_durably
from souverix.trust.errors import KeyUnreadable
from souverix.trust.keys import SigningKey, read_signing_key, to_pem


def check_public_key(field: str, key: bytes) -> None:
    """Raises `InvalidField` for `field` unless `key` is a raw Ed25519 public key.

    This also rejects points of small order, for which anyone can forge signatures.
    """
    if len(key) != crypto_core_ed25519_BYTES or not crypto_core_ed25519_is_valid_point(key):
        raise InvalidField(field, "must be a valid Ed25519 public key of 32 bytes")


class Ed25519Signer:
    """A private signing key, held in memory."""

    def __init__(self, key: SigningKey) -> None:
        self._key = key
        self.public_key = key.public_key().public_bytes_raw()
        self.key_id = compute_key_id(self.public_key)

    @classmethod
    def generate(cls) -> Ed25519Signer:
        """Generates a new key."""
        return cls(SigningKey.generate())

    @classmethod
    def load(cls, path: Path) -> Ed25519Signer:
        """Reads a PKCS #8 PEM file. Raises `OSError` or `KeyUnreadable`."""
        try:
            return cls(read_signing_key(path.read_bytes()))
        except KeyUnreadable as error:
            raise KeyUnreadable(f"{path}: {error}") from error

    @property
    def pem(self) -> bytes:
        """The private key as unencrypted PKCS #8 PEM."""
        return to_pem(self._key)

    def derive_key(self, purpose: bytes) -> bytes:
        """Derives a 32-byte secret key for a purpose other than signing (HKDF-SHA256, RFC 5869)."""
        return HKDF(SHA256(), 32, None, purpose).derive(self._key.private_bytes_raw())

    def save(self, path: Path) -> None:
        """Writes the key as PKCS #8 PEM, readable by the owner only. Raises `FileExistsError`, `OSError`."""
        write_durably(path, self.pem, private=True, replace=False)

    def sign(self, message: bytes) -> bytes:
        """Returns the 64-byte signature of `message`."""
        return self._key.sign(message)
