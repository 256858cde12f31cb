"""Authorises access to artifact payloads and SBOMs.

Knowing a digest does not grant access, and neither does referencing the digest from your own artifact. The domains that
own the content have access. A domain also gains access through an artifact declared in that domain or an ancestor,
provided that the declaring domain's subtree contains an owner or the controller that stores the content.
"""

from collections.abc import Collection

from controller.fleet.state_view import exists
from controller.fleet.supply.platforms import get_required_payloads
from federation.events.aspects import ARTIFACT
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.v1 import artifact_pb2, observation_pb2


def get_referenced_blobs(spec: artifact_pb2.ArtifactSpec) -> list[observation_pb2.BlobRef]:
    """Returns the blobs that an artifact references: its SBOMs and large signature envelopes."""
    blobs = (spec.sbom, *(content.sbom for content in spec.platforms), *(envelope.blob for envelope in spec.envelopes))
    return [blob for blob in blobs if blob.digest]


#: For comparison, the SBOM of a full desktop distribution is about 3 MiB without file entries.
MAX_SBOM_BYTES = 8 * 1024 * 1024


def get_referenced_digests(spec: artifact_pb2.ArtifactSpec) -> set[str]:
    """Returns the digests of all content that an artifact references."""
    payloads = (digest for content in spec.platforms for digest in get_required_payloads(content))
    return {spec.digest, *payloads, *(blob.digest for blob in get_referenced_blobs(spec))} - {""}


def can_access_content(
    state: FederationState, own_domain: str, readers: Collection[str], digest: str, owners: Collection[str]
) -> bool:
    """Returns whether a caller may download content from this controller.

    Args:
        state: The committed state.
        own_domain: The domain of the controller that stores the content.
        readers: The domains that the caller acts for. Access for any one of them is enough.
        digest: The digest of the content.
        owners: The domains that own the content.
    """
    if any(owner in readers for owner in owners):
        return True
    table = state.authority
    ancestors = {ancestor for reader in readers for ancestor in table.get_path(reader) or (reader,)}
    return any(
        any(table.is_within(holder, domain) for holder in (own_domain, *owners))
        and _has_artifact_with_digest(state, domain, digest)
        for domain in ancestors
    )


def _has_artifact_with_digest(state: FederationState, domain: str, digest: str) -> bool:
    needle = digest.encode()
    for subject in state.iter_subjects(domain, "artifacts"):
        winner = state.winner(Key(domain, subject, ARTIFACT))
        # The digest appears literally in the event, so only events that contain it need decoding.
        is_referenced = winner is not None and needle in winner.raw and digest in get_referenced_digests(winner.body())
        if is_referenced and exists(state, domain, subject):
            return True
    return False
