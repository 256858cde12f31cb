"""Encrypts bundle segments for their recipient with HPKE (RFC 9180): X25519, HKDF-SHA256, AES-256-GCM.

The encryption does not authenticate the sender; the manifest signature does.
"""

import hashlib

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from souverix.formats.bundle.errors import BundleErrorReason, InvalidBundle

#: The HPKE cipher suite.
SUITE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)

#: The volume and segment number used to encrypt the manifest's grant. Real volumes start at 1.
GRANT_POSITION = (0, 0)


def recipient_key_id(public_key: bytes) -> str:
    """Returns the ID of an X25519 public key: the first 16 hexadecimal digits of its SHA-256."""
    return hashlib.sha256(public_key).hexdigest()[:16]


def encrypt(plaintext: bytes, recipient: X25519PublicKey, set_id: str, volume_number: int, index: int) -> bytes:
    """Encrypts segment `index` of a volume. Raises `ValueError` if `recipient` is not a valid key."""
    return SUITE.encrypt(plaintext, recipient, _hpke_info(set_id, volume_number, index))


def decrypt(ciphertext: bytes, private: X25519PrivateKey, set_id: str, volume_number: int, index: int) -> bytes:
    """Decrypts segment `index` of a volume. Raises `InvalidBundle`."""
    try:
        return SUITE.decrypt(ciphertext, private, _hpke_info(set_id, volume_number, index))
    except InvalidTag as error:
        raise InvalidBundle(BundleErrorReason.NOT_DECRYPTABLE, f"segment {index + 1} cannot be decrypted") from error


def _hpke_info(set_id: str, volume_number: int, index: int) -> bytes:
    """Returns the HPKE info, which binds a segment to its position so that segments cannot be reordered."""
    return f"souverix.bundle.segment.v1/{set_id}/{volume_number}/{index}".encode()
