"""Envelope encryption of a controller's shared keys for its replicas.

There is no list of recipients. Any of the controller's signing keys decrypts the envelope, so a replica that was
offline can use the last key that it received. The layout is:

    1 byte         format version (1)
    1 byte         number of key slots
    40 bytes/slot  the random data key, wrapped (RFC 3394) with a key derived from a signing key (HKDF-SHA256, RFC 5869)
    remainder      the shared keys, encrypted with the data key (AES-256-GCM); the header is authenticated too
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

#: A fixed nonce is safe because every data key encrypts exactly one message.
_NONCE = bytes(12)


def seal(shared: SharedKeys) -> bytes:
    """Encrypts the shared keys into an envelope. Raises `KeyUnreadable` if they are too large."""
    data_key = AESGCM.generate_key(256)
    signing_keys = [
        signer for signer in (shared.next_signing_key, *shared.signing_keys[::-1]) if signer
    ]
    slots = [
        aes_key_wrap(signing_key.derive_key(_PURPOSE), data_key) for signing_key in signing_keys
    ]
    header = bytes([_FORMAT, len(slots)]) + b"".join(slots)
    return header + AESGCM(data_key).encrypt(_NONCE, shared.encode(), header)


def unseal(envelope: bytes, signing_keys: Iterable[Ed25519Signer]) -> SharedKeys:
    """Decrypts an envelope. Raises `KeyUnreadable` if none of `signing_keys` can decrypt it."""
    if len(envelope) < 2 or envelope[0] != _FORMAT:
        raise KeyUnreadable("the shared keys use a format that this version does not support")
    header_end = 2 + envelope[1] * _SLOT_BYTES
    for signing_key in signing_keys:
        wrapping_key = signing_key.derive_key(_PURPOSE)
        for start in range(2, header_end, _SLOT_BYTES):
            with suppress(InvalidUnwrap, InvalidTag):
                data_key = aes_key_unwrap(wrapping_key, envelope[start : start + _SLOT_BYTES])
                return SharedKeys.decode(
                    AESGCM(data_key).decrypt(_NONCE, envelope[header_end:], envelope[:header_end])
                )
    raise KeyUnreadable("none of this replica's signing keys can decrypt the shared keys")
