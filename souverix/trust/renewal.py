"""Certificate renewal proofs, in which the old key signs the request for the new certificate.

The signed message is:

    "souverix certificate renewal 1" 0x00, length of the nonce (1 byte), nonce, request

A normal renewal uses an empty nonce, because replaying it only yields a certificate for a key that the attacker does
not have. Recovering an expired certificate requires a nonce, to prove current possession of the old key.
"""

import hashlib
from datetime import timedelta
from typing import Final

from cryptography import x509

from souverix.trust.keys import TlsKey, is_signed_by_tls_key, sign_with_tls_key

#: The nonce size, which is large enough that random nonces never repeat.
NONCE_BYTES = 32

#: How long after expiry a certificate can be recovered. A machine that is offline for longer must enroll again.
MAX_RECOVERY: Final = timedelta(days=730)

_LABEL = b"souverix certificate renewal 1\0"
_PINNED_KEY_LABEL = b"souverix recovery by pinned key 1\0"
_TPM_CLAIM_LABEL = b"souverix tpm enrollment 1\0"


def sign(key: TlsKey, nonce: bytes, request: bytes) -> bytes:
    """Signs a renewal proof with the old certificate's key."""
    return sign_with_tls_key(key, _build_renewal_message(nonce, request))


def is_valid_proof(certificate: x509.Certificate, nonce: bytes, request: bytes, signature: bytes) -> bool:
    """Returns whether a renewal proof is valid.

    Args:
        certificate: The old certificate, whose key must have signed the proof.
        nonce: The recovery challenge, or empty for a normal renewal.
        request: The CSR for the new certificate.
        signature: The proof to verify.
    """
    return is_signed_by_tls_key(certificate.public_key(), _build_renewal_message(nonce, request), signature)


def build_pinned_key_message(nonce: bytes, request: bytes) -> bytes:
    """Builds the message that an agent signs with its pinned key to recover a certificate from a withdrawn CA."""
    return _PINNED_KEY_LABEL + bytes([len(nonce)]) + nonce + request


def tpm_claim_message(nonce: bytes, claim: bytes) -> bytes:
    """Builds the message that a node's on-disk keys sign during TPM enrollment. `claim` is an encoded `TpmClaim`."""
    return _TPM_CLAIM_LABEL + bytes([len(nonce)]) + nonce + claim


def tpm_claim_digest(nonce: bytes, claim: bytes) -> bytes:
    """Returns the qualifying data that the TPM uses when it certifies a claim's keys."""
    return hashlib.sha256(tpm_claim_message(nonce, claim)).digest()


def _build_renewal_message(nonce: bytes, request: bytes) -> bytes:
    return _LABEL + bytes([len(nonce)]) + nonce + request
