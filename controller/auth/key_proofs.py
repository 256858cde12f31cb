"""How a child proves that it is the real one while its authority is stolen: its signing key signs its certificate.

TLS shows that the caller has the key of that certificate. So a proof is of no use on anybody else's connection.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from controller.auth.identities import ClientIdentity
from federation.events.chain import Signer
from federation.events.identifiers import Lane, Origin, StreamId
from federation.state.state import State

#: The metadata with a proof: the signature, then the id of its key.
METADATA_KEY = "souverix-key-proof-bin"

#: Most proofs of one call. The parent may not have heard of the child's last changes of key, so earlier keys sign too.
MAX_PROOFS = 8

_LABEL = b"souverix child certificate 1\0"
_SIGNATURE_BYTES = 64

#: A key that may sign for this incarnation is neither replaced nor revoked.
_LAST_INCARNATION = 2**32 - 1


def proofs_of(signers: Sequence[Signer], fingerprint: str) -> list[tuple[str, bytes]]:
    """Returns the metadata of a call with the certificate of that fingerprint. The newest key is the last."""
    message = _LABEL + bytes.fromhex(fingerprint)
    latest = list({each.key_id: each for each in signers}.values())[-MAX_PROOFS:]
    return [(METADATA_KEY, each.sign(message) + each.key_id.encode()) for each in latest]


def proofs_in(metadata: Iterable[tuple[str, Any]]) -> tuple[bytes, ...]:
    """Returns the proofs of a call, unchecked."""
    return tuple(value for key, value in metadata if key == METADATA_KEY)[:MAX_PROOFS]


def is_proven(state: State, client: ClientIdentity) -> bool:
    """Tells whether the signing key that is in force for a controller has signed its certificate."""
    controller, keys = client.identity.name, state.keys
    stream = StreamId(client.domain, Origin(controller, _LAST_INCARNATION), Lane.CONTROL)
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
