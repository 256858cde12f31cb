"""Stores the SBOMs of artifacts for the domains that declare them.

Naming a digest gives no right. A domain has an SBOM here if it may have an upload of it (`content_rights.py`), or if a
peer has sent each of its chunks for that domain. The document then counts as uploaded for the domain.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from controller.fleet.facts import exists
from controller.fleet.supply.content_rights import MAX_SBOM_BYTES, can_access_content
from controller.replica.blobs import BlobStore, BlobStoreError, chunk_digests
from controller.replica.owners import ContentClaim
from controller.replica.replica import Replica
from federation.events.aspects import ARTIFACT
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, observation_pb2


class DeclaredSbom(NamedTuple):
    """An SBOM, as an artifact of a domain names it. The chunks may not form it."""

    domain: str
    digest: str
    chunks: tuple[str, ...]

    @classmethod
    def of(cls, domain: str, reference: observation_pb2.BlobRef) -> DeclaredSbom:
        """Returns the SBOM that a reference in an artifact of a domain names."""
        return cls(domain, reference.digest, tuple(chunk_digests(reference)))


def artifacts_of(state: FederationState, domain: str) -> Iterator[Write[artifact_pb2.ArtifactSpec]]:
    """Yields the artifacts that exist in a domain."""
    for subject in state.subjects_of(domain, "artifacts"):
        write = state.winner(Key(domain, subject, ARTIFACT))
        if write is not None and exists(state, domain, subject):
            yield write


def declared_sbom(state: FederationState, domain: str, digest: str) -> DeclaredSbom | None:
    """Returns an SBOM that an artifact of a domain names, or None."""
    for write in artifacts_of(state, domain) if digest else ():
        # The digest appears literally in the event, so only events that contain it need decoding.
        if digest.encode() in write.raw:
            spec = write.body()
            for reference in (spec.sbom, *(content.sbom for content in spec.platforms)):
                if reference.digest == digest:
                    return DeclaredSbom.of(domain, reference)
    return None


async def lacking_chunks(blobs: BlobStore, chunks: Iterable[ContentClaim]) -> list[str]:
    """Returns the digests of those chunks that must still be sent for their domains. Raises `OSError`."""
    valid = [each for each in dict.fromkeys(chunks) if each.is_valid]
    unproven = await blobs.owners.uploaded.unproven(valid)
    missing = await blobs.missing(each.digest for each in valid)
    return [each.digest for each in valid if each in unproven or each.digest in missing]


async def store_chunk(blobs: BlobStore, chunk: ContentClaim, data: bytes) -> None:
    """Stores a chunk that a peer has sent for a domain. Raises `BlobStoreError`, `OSError`."""
    await blobs.put(chunk.digest, data)
    await blobs.owners.uploaded.add([chunk])


async def read_stored(replica: Replica, blobs: BlobStore, sbom: DeclaredSbom) -> bytes | None:
    """Returns an SBOM, or None if its domain does not have it here. Raises `OSError`.

    Returns b"" if its chunks do not form it.
    """
    state, uploaded = replica.state, blobs.owners.uploaded
    own_domain, readers = replica.config.controller.domain, state.authority.subtree_of(sbom.domain)
    owners = await uploaded.of(sbom.digest)
    # Without an owner it can only be the blob of a node.
    is_uploaded = bool(owners) and can_access_content(
        state, own_domain, readers, sbom.digest, owners
    )
    if not is_uploaded and await uploaded.unproven(
        ContentClaim(sbom.domain, c) for c in sbom.chunks
    ):
        return None
    try:
        content = await blobs.assemble(sbom.chunks, MAX_SBOM_BYTES)
    except BlobStoreError:
        return b""
    if content is not None and sha256_digest(content) != sbom.digest:
        return b""
    if content is not None and not is_uploaded:
        await uploaded.add([ContentClaim(sbom.domain, sbom.digest)])
    return content
