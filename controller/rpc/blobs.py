"""Serves blob downloads. Blobs are values that are too large for an event, such as package lists."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing
from functools import partial

from controller.auth.authorizer import DomainVisibility
from controller.auth.caller import Caller
from controller.content.blobs import BlobStore, ChunkMissing, chunk_digests
from controller.content.content_feed import incomplete_reason
from controller.content.owners import ContentClaim
from controller.errors.exceptions import ContentNotCopied
from controller.readmodel.blob_groups import BlobGroup, iter_blob_groups, iter_deleted_nodes
from controller.replica.replica import Replica
from controller.rpc.audited_calls import ReadAudit
from controller.rpc.restricted_data import check_reader
from controller.rpc.services import ServicePart
from controller.scheduling.sliced_scan import iter_in_slices
from federation.errors import InvalidField, NotFound
from federation.state.data_policy import BLOBS, restricting_domain
from souverix.formatting import quote_truncated
from souverix.trust.digests import is_digest
from souverix.v1 import node_pb2, observation_pb2


class BlobDownloads(ServicePart):
    """Handles downloads from this controller's blob store."""

    def __init__(self, replica: Replica, blobs: BlobStore) -> None:
        super().__init__(replica)
        self._blobs = blobs
        self._reads = ReadAudit(replica)

    async def download_blob(
        self, request: node_pb2.DownloadBlobRequest, caller: Caller
    ) -> AsyncIterator[node_pb2.DownloadBlobResponse]:
        """Streams a blob in chunks.

        Raises `NotFound` or `ContentNotCopied` if the blob is unavailable, and `InvalidField` if the offset is past its
        end.
        """
        check_digest(request.digest, "digest")
        check_reader(self._replica, caller, BLOBS)
        can_read = self._replica.authorizer.build_visibility_predicate(caller)
        domain, reference, is_available = await self._find(request.digest, can_read)
        if not is_available:
            raise self._not_found_error(request.digest, domain)
        chunks = chunk_digests(reference) if reference is not None else [request.digest]
        size = reference.size_bytes if reference is not None else 0
        if reference is not None and request.offset > size:
            raise InvalidField("offset", f"{request.offset} exceeds the blob size of {size} bytes")
        position = 0
        has_sent = False
        for digest in chunks:
            try:
                data = await self._blobs.get(digest)
            except ChunkMissing as error:
                raise self._not_found_error(request.digest, domain) from error
            if not has_sent:
                await self._reads.record(caller, request, "download", domain, f"blobs/{request.digest}")
            chunk = data[max(0, request.offset - position) :]
            if chunk or not has_sent:
                has_sent = True
                yield node_pb2.DownloadBlobResponse(
                    offset=position + len(data) - len(chunk), data=chunk, size_bytes=size or len(data)
                )
            position += len(data)

    async def _find(self, digest: str, can_read: DomainVisibility) -> tuple[str, observation_pb2.BlobRef | None, bool]:
        """Looks up a blob and returns (referencing domain, reference, whether the caller can download it).

        The reference comes from a node inventory. A blob that no inventory references can only be a single chunk.
        """
        referring_domain = ""
        async with aclosing(_iter_references(self._replica, digest, can_read)) as references:
            async for domain, reference in references:
                if not await self._blobs.missing_for_owners(
                    ContentClaim(domain, chunk) for chunk in chunk_digests(reference)
                ):
                    return domain, reference, True
                referring_domain = domain
        reporters = await self._blobs.owners.reported.find_owning_domains(digest)
        uploaders = await self._blobs.owners.uploaded.find_owning_domains(digest)
        # Content that no domain has reported belongs to the controller's own domain.
        return referring_domain, None, any(map(can_read, (reporters or {self._own_domain}) | uploaders))

    def _not_found_error(self, digest: str, domain: str) -> NotFound | ContentNotCopied:
        """Builds the error for an unavailable blob. `domain` is a visible domain that references it, if any."""
        if restricted_by := restricting_domain(self._state, BLOBS, domain, self._own_domain):
            return NotFound(
                f"blob {digest} is restricted to domain {restricted_by} by a data policy; download it "
                "from that domain's controller",
                digest=digest,
                domain=restricted_by,
            )
        if reason := incomplete_reason(self._blobs.additions):
            return ContentNotCopied(digest, reason)
        return NotFound(
            f"this controller has no complete copy of blob {digest} in any domain that you can read; "
            "download it from the controller of the node that reported it",
            digest=digest,
        )


def check_digest(digest: str, field: str) -> None:
    """Raises `InvalidField` for `field` unless `digest` is a well-formed SHA-256 digest."""
    if not is_digest(digest):
        raise InvalidField(
            field,
            f"{quote_truncated(digest)} is not a valid digest; expected sha256: followed by 64 hexadecimal digits",
        )


async def _iter_references(
    replica: Replica, digest: str, can_read: DomainVisibility
) -> AsyncGenerator[tuple[str, observation_pb2.BlobRef]]:
    """Yields each visible domain's distinct inventory references to a blob. Those of deleted nodes come last."""
    state, digest_bytes = replica.state, digest.encode()
    searches: list[Callable[[str], Iterator[BlobGroup]]] = [
        partial(iter_blob_groups, state, replica.nodes),
        partial(iter_deleted_nodes, state),
    ]
    for search in searches:
        for domain in filter(can_read, state.table.domains_of_kind.get("nodes", ())):
            references = {
                tuple(chunk_digests(blob)): blob
                async for group in iter_in_slices(search(domain))
                for write in group.inventories
                # The digest appears literally in the event, so only events that contain it need decoding.
                if digest_bytes in write.raw
                for blob in write.body().blobs
                if blob.digest == digest
            }
            for reference in references.values():
                yield domain, reference
            await asyncio.sleep(0)
