"""Stores artifact SBOMs and controls which domains can read them.

Referencing a digest does not grant access. A domain can read an SBOM that was uploaded for it or shared with it. A
domain also becomes an owner once a peer has sent all of the SBOM's chunks on its behalf.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from controller.content.blobs import BlobStore, BlobStoreError, chunk_digests
from controller.content.owners import ContentClaim
from controller.fleet.state_view import exists
from controller.fleet.supply.content_access import MAX_SBOM_BYTES, can_access_content
from controller.replica.replica import Replica
from federation.events.aspects import ARTIFACT
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, observation_pb2


class DeclaredSbom(NamedTuple):
    """An artifact's reference to an SBOM. The chunk list has not been verified against the digest."""

    domain: str
    digest: str
    chunks: tuple[str, ...]

    @classmethod
    def from_reference(cls, domain: str, reference: observation_pb2.BlobRef) -> DeclaredSbom:
        """Creates an instance from the blob reference in one of `domain`'s artifacts."""
        return cls(domain, reference.digest, tuple(chunk_digests(reference)))


def iter_artifacts(state: FederationState, domain: str) -> Iterator[Write[artifact_pb2.ArtifactSpec]]:
    """Yields the artifacts that exist in a domain."""
    for subject in state.iter_subjects(domain, "artifacts"):
        write = state.winner(Key(domain, subject, ARTIFACT))
        if write is not None and exists(state, domain, subject):
            yield write


def find_declared_sbom(state: FederationState, domain: str, digest: str) -> DeclaredSbom | None:
    """Returns the SBOM with `digest` if an artifact in `domain` references it, or None otherwise."""
    for write in iter_artifacts(state, domain) if digest else ():
        # The digest appears literally in the event, so only events that contain it need decoding.
        if digest.encode() in write.raw:
            spec = write.body()
            for reference in (spec.sbom, *(content.sbom for content in spec.platforms)):
                if reference.digest == digest:
                    return DeclaredSbom.from_reference(domain, reference)
    return None


async def find_missing_chunks(blobs: BlobStore, chunks: Iterable[ContentClaim]) -> list[str]:
    """Returns the digests of the chunks that are missing or not yet owned by their domain. Raises `OSError`."""
    claims = [claim for claim in dict.fromkeys(chunks) if claim.is_valid]
    unproven = await blobs.owners.uploaded.unproven(claims)
    missing = await blobs.missing(claim.digest for claim in claims)
    return [claim.digest for claim in claims if claim in unproven or claim.digest in missing]


async def store_chunk(blobs: BlobStore, chunk: ContentClaim, data: bytes) -> None:
    """Stores a chunk received from a peer, and records its domain as an owner. Raises `BlobStoreError`, `OSError`."""
    await blobs.put(chunk.digest, data)
    await blobs.owners.uploaded.add([chunk])


async def read_stored_sbom(replica: Replica, blobs: BlobStore, sbom: DeclaredSbom) -> bytes | None:
    """Returns an SBOM's content, or None if it is not stored locally for its domain. Raises `OSError`.

    Returns b"" if the chunks are invalid or do not match the SBOM's digest.
    """
    state, upload_owners = replica.state, blobs.owners.uploaded
    own_domain, readers = replica.config.controller.domain, state.authority.list_subtree(sbom.domain)
    owners = await upload_owners.find_owning_domains(sbom.digest)
    # Content without an owner was not uploaded, so it can only be a blob that a node reported.
    is_uploaded = bool(owners) and can_access_content(state, own_domain, readers, sbom.digest, owners)
    if not is_uploaded and await upload_owners.unproven(ContentClaim(sbom.domain, digest) for digest in sbom.chunks):
        return None
    try:
        content = await blobs.assemble(sbom.chunks, MAX_SBOM_BYTES)
    except BlobStoreError:
        return b""
    if content is not None and sha256_digest(content) != sbom.digest:
        return b""
    if content is not None and not is_uploaded:
        await upload_owners.add([ContentClaim(sbom.domain, sbom.digest)])
    return content
