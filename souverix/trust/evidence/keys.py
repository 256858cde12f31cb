"""Checks signatures by the keys that signers of software use."""

from __future__ import annotations

import contextlib
from typing import Any, Final, TypeGuard

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed

PublicKey = ed25519.Ed25519PublicKey | ec.EllipticCurvePublicKey | rsa.RSAPublicKey

#: Shorter keys can be broken (NIST SP 800-57).
MIN_RSA_BITS: Final = 2048

SUPPORTED_KEYS: Final = (
    f"keys are Ed25519, ECDSA P-256 or P-384, or RSA of {MIN_RSA_BITS} bits or more"
)


def is_supported(key: object) -> TypeGuard[PublicKey]:
    """Returns whether signatures by a public key are accepted."""
    if isinstance(key, ec.EllipticCurvePublicKey):
        return isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1)
    if isinstance(key, rsa.RSAPublicKey):
        return key.key_size >= MIN_RSA_BITS
    return isinstance(key, ed25519.Ed25519PublicKey)


def verifies(
    key: PublicKey, signature: bytes, data: bytes, algorithm: hashes.HashAlgorithm | Prehashed
) -> bool:
    """Returns whether a key signed data, in a usual scheme of its type."""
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
    """Returns whether a key signed a message. Accepts the schemes of DSSE's own libraries, and those of cosign: SHA-256
    also with P-384, and Ed25519ph, which RFC 8032 separates from plain Ed25519.
    """
    if verifies(key, signature, message, hashes.SHA256()):
        return True
    if isinstance(key, ec.EllipticCurvePublicKey):
        is_p384 = isinstance(key.curve, ec.SECP384R1)
        return is_p384 and verifies(key, signature, message, hashes.SHA384())
    if not isinstance(key, ed25519.Ed25519PublicKey):
        return False
    # Imported on first use, because it would slow down every start.
    from nacl import bindings as sodium
    from nacl.exceptions import CryptoError

    state = sodium.crypto_sign_ed25519ph_state()
    sodium.crypto_sign_ed25519ph_update(state, message)
    try:
        return bool(
            sodium.crypto_sign_ed25519ph_final_verify(state, signature, key.public_bytes_raw())
        )
    except CryptoError:
        return False
