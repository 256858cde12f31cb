"""Encrypts segments for the audience by HPKE (RFC 9180): X25519, HKDF-SHA256, AES-256-GCM.

The encryption does not authenticate the sender; the manifest's signature does.
"""

from __future__ import annotations

import hashlib

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from souverix.formats.bundle.errors import BundleRefused, Reason

#: The cipher suite of bundles and backups.
SUITE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)

#: The volume and segment number with which a manifest's grant is encrypted. Real volumes start at 1.
GRANT_POSITION = (0, 0)


def recipient_key_id(public_key: bytes) -> str:
    """The id of an X25519 public key: the first 16 hexadecimal digits of its SHA-256."""
    return hashlib.sha256(public_key).hexdigest()[:16]


def encrypt(plain: bytes, recipient: X25519PublicKey, set_id: str, volume: int, at: int) -> bytes:
    """Encrypts segment `at` of a volume. Raises `ValueError` if `recipient` is not a valid key."""
    return SUITE.encrypt(plain, recipient, _info(set_id, volume, at))


def decrypt(stored: bytes, private: X25519PrivateKey, set_id: str, volume: int, at: int) -> bytes:
    """Decrypts segment `at` of a volume. Raises `BundleRefused`."""
    try:
        return SUITE.decrypt(stored, private, _info(set_id, volume, at))
    except InvalidTag as error:
        raise BundleRefused(
            Reason.NOT_DECRYPTABLE, f"segment {at + 1} cannot be decrypted"
        ) from error


def _info(set_id: str, volume: int, at: int) -> bytes:
    """Names a segment's place, so that no segment can be moved to another one."""
    return f"souverix.bundle.segment.v1/{set_id}/{volume}/{at}".encode()
