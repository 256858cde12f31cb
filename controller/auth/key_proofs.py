"""Signing key proofs, which authenticate a child controller whose CA has been compromised.

The child signs the fingerprint of its TLS certificate with its event signing key. The TLS handshake proves possession
of the certificate's key, so an attacker cannot replay the proof with a different certificate.
"""

from collections.abc import Iterable
from typing import Any

from controller.auth.identities import ClientIdentity
from federation.events.chain import Signer
from federation.events.identifiers import Lane, Origin, StreamId
from federation.events.incarnations import LAST_INCARNATION
from federation.state.state import FederationState

#: The metadata key for a proof. The value is the signature followed by the key ID.
METADATA_KEY = "souverix-key-proof-bin"

_LABEL = b"souverix child certificate 1\0"
_SIGNATURE_BYTES = 64


def create_proof(signer: Signer, fingerprint: str) -> list[tuple[str, bytes]]:
    """Signs a certificate fingerprint and returns the proof as gRPC metadata."""
    signature = signer.sign(_LABEL + bytes.fromhex(fingerprint))
    return [(METADATA_KEY, signature + signer.key_id.encode())]


def extract_proof(metadata: Iterable[tuple[str, Any]]) -> bytes:
    """Returns the unverified proof in the request metadata, or b"" if there is none."""
    return next((value for key, value in metadata if key == METADATA_KEY), b"")


def has_valid_key_proof(state: FederationState, client: ClientIdentity) -> bool:
    """Returns whether a controller has signed its certificate with its active signing key."""
    controller, keys = client.identity.name, state.keys
    # A key that is valid for the highest incarnation has been neither replaced nor revoked.
    stream = StreamId(client.domain, Origin(controller, LAST_INCARNATION), Lane.CONTROL)
    message = _LABEL + bytes.fromhex(client.fingerprint)
    proof = client.key_proof
    signature, key_id = proof[:_SIGNATURE_BYTES], proof[_SIGNATURE_BYTES:].decode("latin-1")
    public_key = keys.public_key(controller, key_id)
    return (
        public_key is not None
        and not keys.check_entitlement(stream, client.domain, 1, key_id, state.authority)
        and keys.verifier.verify(public_key, message, signature)
    )
