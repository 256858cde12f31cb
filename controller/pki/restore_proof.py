"""The restore proof, which shows that a caller has access to a host of a restored controller.

A restored log may be missing the revocation of an administrator. Until the recovery has ended, a certificate and a role
are therefore not enough to grant access, or to end the recovery.

The proof is a keyed digest of the controller's incarnation. All replicas have the key, so the proof survives a
failover. Every restore starts an incarnation that was never used before, so an earlier proof is worthless.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator

from controller.pki.membership_cipher import MembershipCipher
from controller.pki.signing_keys import SigningKeys


def compute_restore_proof(keys: SigningKeys, incarnation: str) -> str:
    """Returns the proof for the restore that started `incarnation`."""
    return next(_iter_proofs(keys, incarnation))


def is_restore_proof(text: str, keys: SigningKeys, incarnation: str) -> bool:
    """Returns whether `text` is the proof for the restore that started `incarnation`."""
    proofs = _iter_proofs(keys, incarnation)
    return text.isascii() and any(hmac.compare_digest(text, proof) for proof in proofs)


def _iter_proofs(keys: SigningKeys, incarnation: str) -> Iterator[str]:
    return MembershipCipher(keys.history, "restore-proof").digests(incarnation.encode())
