"""Encrypts the records that only one controller may read: its shared keys, membership copies and child join tokens.

The keys are derived from the controller's *storage key*, which every replica and every backup has. A planned change of
the signing key keeps the storage key, and a replaced controller gets a new one. The cipher is AES-SIV (RFC 5297), which
needs no nonce and therefore stays safe when a machine is rolled back.
"""

import hmac

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

#: Plaintexts are padded to a multiple of this size (ISO/IEC 7816-4), which hides the lengths of names.
_PADDED_BYTES = 512
_PADDING_START = b"\x80"


class StorageCipher:
    """Implements `Cipher`. Each `purpose` has its own keys, so one kind of record cannot be passed off as another."""

    def __init__(self, storage_key: bytes, purpose: str = "membership-copy") -> None:
        self._encryption_key, self._digest_key = (
            hmac.digest(storage_key, f"souverix.{purpose}.{use}.v1".encode(), "sha256")
            for use in ("encryption", "digest")
        )

    def digest(self, name: bytes) -> str:
        """Returns the HMAC of `name`."""
        return hmac.digest(self._digest_key, name, "sha256")[:16].hex()

    def encrypt(self, plaintext: bytes) -> bytes:
        """Pads and encrypts `plaintext`."""
        padded = plaintext + _PADDING_START
        padded += bytes(-len(padded) % _PADDED_BYTES)
        return AESSIV(self._encryption_key).encrypt(padded, None)

    def decrypt(self, ciphertext: bytes) -> bytes | None:
        """Decrypts `ciphertext`. Returns None if it is damaged, or was encrypted with another key."""
        try:
            padded = AESSIV(self._encryption_key).decrypt(ciphertext, None)
        except InvalidTag:
            return None
        return padded.rpartition(_PADDING_START)[0]
