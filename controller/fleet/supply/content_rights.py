"""Decides who may have the payload or the SBOM of an artifact.

Knowing a digest grants no access, and neither does naming it in one's own artifact. The owners of content have access.
A domain also gets access through an artifact declared in it or above it, if the declaring domain contains an owner or
the controller that holds the content.
"""

from __future__ import annotations

from collections.abc import Collection

from controller.fleet.facts import exists
from controller.fleet.supply.platforms import payloads_of
from federation.events.aspects import ARTIFACT
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.v1 import artifact_pb2, observation_pb2


def blobs_in(spec: artifact_pb2.ArtifactSpec) -> list[observation_pb2.BlobRef]:
    """Returns the blobs that an artifact names: its SBOMs and large envelopes."""
    named = (spec.sbom, *(c.sbom for c in spec.platforms), *(e.blob for e in spec.envelopes))
    return [blob for blob in named if blob.digest]


#: The SBOM of a complete desktop distribution, without its files, has 3 MiB.
MAX_SBOM_BYTES = 8 * 1024 * 1024


def digests_in(spec: artifact_pb2.ArtifactSpec) -> set[str]:
    """Returns the digests of the content that an artifact names."""
    payloads = (digest for content in spec.platforms for digest in payloads_of(content))
    return {spec.digest, *payloads, *(blob.digest for blob in blobs_in(spec))} - {""}


def may_have(
    state: FederationState,
    own_domain: str,
    readers: Collection[str],
    digest: str,
    owners: Collection[str],
) -> bool:
    """Tells whether one of the domains `readers` may have content from the controller of `own_domain`."""
    if any(owner in readers for owner in owners):
        return True
    table = state.authority
    above = {ancestor for reader in readers for ancestor in table.path_of(reader) or (reader,)}
    return any(
        any(table.is_within(holder, domain) for holder in (own_domain, *owners))
        and _declares(state, domain, digest)
        for domain in above
    )


def _declares(state: FederationState, domain: str, digest: str) -> bool:
    needle = digest.encode()
    for subject in state.subjects_of(domain, "artifacts"):
        winner = state.winner(Key(domain, subject, ARTIFACT))
        # The digest appears literally in the event, so only events that contain it need decoding.
        is_named = (
            winner is not None and needle in winner.raw and digest in digests_in(winner.body())
        )
        if is_named and exists(state, domain, subject):
            return True
    return False
