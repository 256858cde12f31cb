"""Encrypts the shared keys of a controller for its replicas.

A replica proves nothing, and nobody lists the replicas: whoever has one of the controller's signing keys can open the
envelope. So a replica that was down opens it with the key that it knew last.

    1 byte        format: 1
    1 byte        number of slots
    40 bytes each a random key, wrapped (RFC 3394) with a key derived from one signing key (HKDF-SHA256, RFC 5869)
    the rest      the shared keys, encrypted with that key by AES-256-GCM; the bytes before are authenticated, too
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap

from controller.pki.key_store import SharedKeys
from controller.pki.signing import Ed25519Signer
from souverix.trust.errors import KeyUnreadable

_FORMAT = 1
_PURPOSE = b"souverix.shared-keys.v1"
_SLOT_BYTES = 40

#: Each key encrypts one message, so the nonce can be fixed.
_NONCE = bytes(12)


def seal(shared: SharedKeys) -> bytes:
    """Returns the envelope of the shared keys. Raises `KeyUnreadable` if they are too large."""
    key = AESGCM.generate_key(256)
    readers = [each for each in (shared.next_signing_key, *shared.signing_keys[::-1]) if each]
    slots = [aes_key_wrap(reader.derive_key(_PURPOSE), key) for reader in readers]
    header = bytes([_FORMAT, len(slots)]) + b"".join(slots)
    return header + AESGCM(key).encrypt(_NONCE, shared.encode(), header)


def unseal(envelope: bytes, readers: Iterable[Ed25519Signer]) -> SharedKeys:
    """Returns the shared keys in an envelope. Raises `KeyUnreadable` if none of the keys opens it."""
    if len(envelope) < 2 or envelope[0] != _FORMAT:
        raise KeyUnreadable("the shared keys have a format that this release does not know")
    end = 2 + envelope[1] * _SLOT_BYTES
    for reader in readers:
        wrapping_key = reader.derive_key(_PURPOSE)
        for start in range(2, end, _SLOT_BYTES):
            with suppress(InvalidUnwrap, InvalidTag):
                key = aes_key_unwrap(wrapping_key, envelope[start : start + _SLOT_BYTES])
                return SharedKeys.decode(
                    AESGCM(key).decrypt(_NONCE, envelope[end:], envelope[:end])
                )
    raise KeyUnreadable("no signing key of this replica opens the shared keys")
