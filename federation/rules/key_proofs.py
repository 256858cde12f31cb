"""Proves a controller's signing key to a peer that has missed the events that introduced the key.

A bundle must be authenticated before its events are read, but the event that introduces the exporter's key may be in
that very bundle. So the grant of a new key contains an *endorsement*: the granting controller's self-contained
signature over that key.

The exporter lists the endorsements that lead to its key, newest first. The importer follows them back to the first key
that it knows, the *anchor*. For example, a region with the new key K2 sends "the root's key R endorses K2" to an
air-gapped zone. The zone accepts the bundle, unless it knows that R is retired or revoked.

The search never continues past a known key, so replaying the endorsement of a revoked key does not revive the key.
A proof authenticates only a bundle. Keys become valid for events through the log alone (`federation.rules.keys`).
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from federation.events.chain import Signer, Verifier, compute_key_id
from federation.rules.authority import AuthorityTable
from federation.rules.keys import KeyRing
from souverix.internal.v1.records_pb2 import KeyEndorsement

ENDORSEMENT_TAG = b"souverix.key-endorsement.v1\0"

#: Maximum length of a proof, which has at most one endorsement for each level of the domain tree.
MAX_ENDORSEMENTS = 64


class KeyName(NamedTuple):
    """Identifies a signing key by controller, domain and key ID."""

    controller: str
    domain: str
    key_id: str


class KeyProof(NamedTuple):
    """A known key, and the endorsements that lead from it to another key, oldest first."""

    anchor: KeyName
    endorsements: Sequence[KeyEndorsement]

    def is_authorized(self, table: AuthorityTable) -> bool:
        """Returns whether every key was endorsed by an upstream controller."""
        return all(
            endorsement.signer_domain != endorsement.domain
            and table.is_within(endorsement.domain, endorsement.signer_domain)
            for endorsement in self.endorsements
        )

    def verify(self, verifier: Verifier, anchor_key: bytes) -> bytes | None:
        """Returns the proven public key, given the anchor's public key. Returns None if a signature is invalid."""
        key = anchor_key
        for endorsement in self.endorsements:
            if not verifier.verify(key, _signed_bytes(endorsement), endorsement.signature):
                return None
            key = endorsement.public_key
        return key


def sign_endorsement(endorsement: KeyEndorsement, signer: Signer) -> None:
    """Sets the `signer_key_id` and `signature` of an otherwise complete endorsement."""
    endorsement.signer_key_id = signer.key_id
    endorsement.signature = signer.sign(_signed_bytes(endorsement))


def collect_endorsements(ring: KeyRing, key: KeyName) -> list[KeyEndorsement]:
    """Returns the chain of signatures that certifies `key`, newest first, up to `MAX_ENDORSEMENTS`."""
    chain: dict[KeyName, KeyEndorsement] = {}
    while len(chain) < MAX_ENDORSEMENTS and key not in chain and (endorsement := ring.endorsement(*key)):
        chain[key] = endorsement
        key = _signer_key_name(endorsement)
    return list(chain.values())


def find_proof(
    key: KeyName, endorsements: Sequence[KeyEndorsement], is_known: Callable[[KeyName], bool]
) -> KeyProof | None:
    """Builds the endorsement chain from `key` back to the first key for which `is_known` returns True.

    `endorsements` are untrusted and ordered newest first. Returns None if no known key is reached within
    `MAX_ENDORSEMENTS` steps. Does not verify signatures.
    """
    remaining, chain = iter(endorsements[:MAX_ENDORSEMENTS]), list[KeyEndorsement]()
    while not is_known(key):
        endorsement = next(remaining, None)
        if endorsement is None or key != (
            endorsement.controller,
            endorsement.domain,
            compute_key_id(endorsement.public_key),
        ):
            return None
        chain.append(endorsement)
        key = _signer_key_name(endorsement)
    return KeyProof(key, chain[::-1])


def _signer_key_name(endorsement: KeyEndorsement) -> KeyName:
    return KeyName(endorsement.signer, endorsement.signer_domain, endorsement.signer_key_id)


def _signed_bytes(endorsement: KeyEndorsement) -> bytes:
    names = (*_signer_key_name(endorsement), endorsement.controller, endorsement.domain)
    fields = (*(name.encode() for name in names), endorsement.public_key)
    return ENDORSEMENT_TAG + b"".join(len(field).to_bytes(4, "big") + field for field in fields)
