"""Encrypts the copies of membership decisions (`federation.writes.membership_copies`) and the join tokens of children.

The keys are derived from the controller's signing keys. Every replica and every backup has those, and a restored
controller cannot write without them, so there is no additional key to lose. The cipher is AES-SIV (RFC 5297), which
needs no nonce and therefore stays safe when a machine is rolled back.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

#: Plaintexts are padded to a multiple of this size (ISO/IEC 7816-4), which hides the lengths of names.
_PADDED_BYTES = 512
_PADDING_START = b"\x80"


class SigningKey(Protocol):
    """A private key from which other keys can be derived."""

    def derive_key(self, purpose: bytes) -> bytes:
        """Returns a secret key of 32 bytes for `purpose`."""


class MembershipCipher:
    """Implements `Cipher`. `signing_keys` returns the controller's signing keys, starting with the active one.

    Each `purpose` has its own keys, so that one kind of record cannot be passed off as another.
    """

    def __init__(
        self, signing_keys: Callable[[], Sequence[SigningKey]], purpose: str = "membership-copy"
    ) -> None:
        self._signing_keys = signing_keys
        self._encryption_label = f"souverix.{purpose}.encryption.v1".encode()
        self._digest_label = f"souverix.{purpose}.digest.v1".encode()

    def digests(self, name: bytes) -> Iterator[str]:
        """Yields the HMAC of `name` under each signing key, starting with the active key."""
        for key in self._signing_keys():
            yield hmac.digest(key.derive_key(self._digest_label), name, "sha256")[:16].hex()

    def encrypt(self, plaintext: bytes) -> bytes:
        """Pads and encrypts `plaintext` with a key derived from the active signing key."""
        padded = plaintext + _PADDING_START
        padded += bytes(-len(padded) % _PADDED_BYTES)
        return AESSIV(self._signing_keys()[0].derive_key(self._encryption_label)).encrypt(
            padded, None
        )

    def decrypt(self, ciphertext: bytes) -> bytes | None:
        """Decrypts `ciphertext` by trying each signing key. Returns None if no key matches."""
        for key in self._signing_keys():
            with suppress(InvalidTag):
                padded = AESSIV(key.derive_key(self._encryption_label)).decrypt(ciphertext, None)
                return padded.rpartition(_PADDING_START)[0]
        return None
