"""Signing key proofs, which authenticate a child controller whose CA has been compromised.

The child signs the fingerprint of its TLS certificate with its event signing key. The TLS handshake proves possession
of the certificate's key, so an attacker cannot replay the proof with a different certificate.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from controller.auth.identities import ClientIdentity
from federation.events.chain import Signer
from federation.events.identifiers import Lane, Origin, StreamId
from federation.events.incarnations import LAST_INCARNATION
from federation.state.state import FederationState

#: The metadata key for a proof. The value is the signature followed by the key ID.
METADATA_KEY = "souverix-key-proof-bin"

#: Maximum number of proofs per RPC. Older keys sign too, because the parent may have missed recent key rotations.
MAX_PROOFS = 8

_LABEL = b"souverix child certificate 1\0"
_SIGNATURE_BYTES = 64


def create_proofs(signers: Sequence[Signer], fingerprint: str) -> list[tuple[str, bytes]]:
    """Signs a certificate fingerprint and returns the proofs as gRPC metadata. `signers` is ordered oldest first."""
    message = _LABEL + bytes.fromhex(fingerprint)
    latest_signers = list({signer.key_id: signer for signer in signers}.values())[-MAX_PROOFS:]
    return [
        (METADATA_KEY, signer.sign(message) + signer.key_id.encode()) for signer in latest_signers
    ]


def extract_proofs(metadata: Iterable[tuple[str, Any]]) -> tuple[bytes, ...]:
    """Returns the proofs in the request metadata, without verifying them."""
    return tuple(value for key, value in metadata if key == METADATA_KEY)[:MAX_PROOFS]


def has_valid_key_proof(state: FederationState, client: ClientIdentity) -> bool:
    """Returns whether a controller has signed its certificate with its active signing key."""
    controller, keys = client.identity.name, state.keys
    # A key that is valid for the highest incarnation has been neither replaced nor revoked.
    stream = StreamId(client.domain, Origin(controller, LAST_INCARNATION), Lane.CONTROL)
    message = _LABEL + bytes.fromhex(client.fingerprint)
    for proof in client.key_proofs:
        signature, key_id = proof[:_SIGNATURE_BYTES], proof[_SIGNATURE_BYTES:].decode("latin-1")
        public_key = keys.public_key(controller, key_id)
        if (
            public_key is not None
            and not keys.check_entitlement(stream, client.domain, 1, 1, key_id, state.authority)
            and keys.verifier.verify(public_key, message, signature)
        ):
            return True
    return False
