"""The proof for the renewal of a certificate: the old key's signature over the request for the new certificate.

    "souverix certificate renewal 1" 0x00, length of the nonce (1 byte), nonce, request

A renewal has an empty nonce. An attacker who repeats the message only gets a certificate for a key that it does not
have. The recovery of an expired certificate has a nonce, which proves that the old key is available now.
"""

from __future__ import annotations

import hashlib
from datetime import timedelta
from typing import Final

from cryptography import x509

from souverix.trust.keys import TlsKey, is_signed_by_tls_key, sign_with_tls_key

#: Bytes of a random nonce; enough that it never repeats.
NONCE_BYTES = 32

#: Longest time after its expiry during which a certificate can be recovered: two years. A machine that was away for
#: longer must be enrolled again.
MAX_RECOVERY: Final = timedelta(days=730)

_LABEL = b"souverix certificate renewal 1\0"
_PINNED_KEY_LABEL = b"souverix recovery by pinned key 1\0"
_TPM_CLAIM_LABEL = b"souverix tpm enrollment 1\0"


def sign(key: TlsKey, nonce: bytes, request: bytes) -> bytes:
    """Makes the proof with the key of the old certificate."""
    return sign_with_tls_key(key, _signed(nonce, request))


def is_proven(
    certificate: x509.Certificate, nonce: bytes, request: bytes, signature: bytes
) -> bool:
    """Whether a proof was made with the key of a certificate."""
    return is_signed_by_tls_key(certificate.public_key(), _signed(nonce, request), signature)


def pinned_key_message(nonce: bytes, request: bytes) -> bytes:
    """What an agent signs with its pinned key, to recover a certificate whose authority is withdrawn."""
    return _PINNED_KEY_LABEL + bytes([len(nonce)]) + nonce + request


def tpm_claim_message(nonce: bytes, claim: bytes) -> bytes:
    """What a node signs with the keys on its disk when it enrolls by a TPM. `claim` is an encoded `TpmClaim`."""
    return _TPM_CLAIM_LABEL + bytes([len(nonce)]) + nonce + claim


def tpm_claim_digest(nonce: bytes, claim: bytes) -> bytes:
    """The qualifying data with which a TPM certifies the keys of a claim."""
    return hashlib.sha256(tpm_claim_message(nonce, claim)).digest()


def _signed(nonce: bytes, request: bytes) -> bytes:
    return _LABEL + bytes([len(nonce)]) + nonce + request
