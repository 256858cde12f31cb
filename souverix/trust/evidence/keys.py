"""Signature verification for the key types used in software signing."""

import contextlib
from typing import Any, Final, TypeGuard

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed

# Imported lazily to keep startup fast.
lazy from nacl import bindings as sodium
lazy from nacl.exceptions import CryptoError

PublicKey = ed25519.Ed25519PublicKey | ec.EllipticCurvePublicKey | rsa.RSAPublicKey

#: Shorter keys are considered insecure (NIST SP 800-57).
MIN_RSA_BITS: Final = 2048

SUPPORTED_KEYS: Final = f"the key must be Ed25519, ECDSA P-256 or P-384, or RSA with at least {MIN_RSA_BITS} bits"


def is_supported(key: object) -> TypeGuard[PublicKey]:
    """Returns whether a public key has a supported type and size."""
    if isinstance(key, ec.EllipticCurvePublicKey):
        return isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1)
    if isinstance(key, rsa.RSAPublicKey):
        return key.key_size >= MIN_RSA_BITS
    return isinstance(key, ed25519.Ed25519PublicKey)


def is_valid_signature(
    key: PublicKey, signature: bytes, data: bytes, algorithm: hashes.HashAlgorithm | Prehashed
) -> bool:
    """Returns whether `signature` is valid for `data` and `key`.

    `algorithm` is the hash for ECDSA and RSA, and is ignored for Ed25519. RSA accepts both PSS and PKCS #1 v1.5.
    """
    schemes: list[tuple[Any, ...]]
    if isinstance(key, ed25519.Ed25519PublicKey):
        schemes = [()]
    elif isinstance(key, ec.EllipticCurvePublicKey):
        schemes = [(ec.ECDSA(algorithm),)]
    else:
        pss = padding.PSS(padding.MGF1(hashes.SHA256()), padding.PSS.AUTO)
        schemes = [(pss, algorithm), (padding.PKCS1v15(), algorithm)]
    for scheme in schemes:
        with contextlib.suppress(InvalidSignature):
            key.verify(signature, data, *scheme)
            return True
    return False


def is_signed(key: PublicKey, signature: bytes, message: bytes) -> bool:
    """Returns whether a signature is valid under any scheme used by the DSSE libraries or cosign.

    This includes cosign's SHA-256 with P-384, and Ed25519ph, which RFC 8032 distinguishes from plain Ed25519.
    """
    if is_valid_signature(key, signature, message, hashes.SHA256()):
        return True
    if isinstance(key, ec.EllipticCurvePublicKey):
        is_p384 = isinstance(key.curve, ec.SECP384R1)
        return is_p384 and is_valid_signature(key, signature, message, hashes.SHA384())
    if not isinstance(key, ed25519.Ed25519PublicKey):
        return False
    state = sodium.crypto_sign_ed25519ph_state()
    sodium.crypto_sign_ed25519ph_update(state, message)
    try:
        return bool(sodium.crypto_sign_ed25519ph_final_verify(state, signature, key.public_bytes_raw()))
    except CryptoError:
        return False
