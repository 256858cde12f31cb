"""The restore proof, which shows that a caller has access to a host of a restored controller.

A restored log may be missing the revocation of an administrator. Until the recovery has ended, a certificate and a role
are therefore not enough to grant access, or to end the recovery.

The proof is a keyed digest of the controller's incarnation. All replicas have the storage key, so the proof survives a
failover. Every restore starts an incarnation that was never used before, so an earlier proof is worthless.
"""

import hmac

from controller.pki.storage_cipher import StorageCipher


def compute_restore_proof(storage_key: bytes, incarnation: str) -> str:
    """Returns the proof for the restore that started `incarnation`."""
    return StorageCipher(storage_key, "restore-proof").digest(incarnation.encode())


def is_restore_proof(text: str, storage_key: bytes, incarnation: str) -> bool:
    """Returns whether `text` is the proof for the restore that started `incarnation`."""
    return text.isascii() and hmac.compare_digest(text, compute_restore_proof(storage_key, incarnation))
