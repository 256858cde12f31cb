"""Downloads of blobs: values that are too large for an event, such as package lists."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import cache

from controller.auth.authorizer import DomainVisibility
from controller.auth.caller import Caller
from controller.errors.exceptions import ContentNotCopied
from controller.fleet.node_flags import HAS_BLOBS, may_have_flags
from controller.replica.additions import incomplete_reason
from controller.replica.blobs import DIGEST_PATTERN, BlobStore, ChunkMissing, chunk_digests
from controller.replica.owners import ContentClaim
from controller.replica.replica import Replica
from controller.rpc.audited_calls import ReadAudit
from controller.rpc.restricted_data import check_reader
from controller.rpc.services import Part
from federation.errors import InvalidField, NotFound
from federation.events.aspects import INVENTORY
from federation.events.identifiers import Key
from federation.state.data_policy import BLOBS, restricting_domain
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.v1 import node_pb2, observation_pb2


class BlobDownloads(Part):
    """The blobs that one controller holds."""

    def __init__(self, replica: Replica, blobs: BlobStore) -> None:
        super().__init__(replica)
        self._blobs = blobs
        self._reads = ReadAudit(replica)

    async def download_blob(
        self, request: node_pb2.DownloadBlobRequest, caller: Caller
    ) -> AsyncIterator[node_pb2.DownloadBlobResponse]:
        """Yields a blob in pieces.

        Raises `NotFound` or `ContentNotCopied` if it is not here, and `InvalidField` if the offset is beyond its end.
        """
        check_digest(request.digest, "digest")
        check_reader(self._replica, caller, BLOBS)
        sees = self._replica.authorizer.sees(caller)
        domain, reference, is_available = await self._find(request.digest, sees)
        if not is_available:
            raise self._not_found(request.digest, domain)
        chunks = chunk_digests(reference) if reference is not None else [request.digest]
        size = reference.size_bytes if reference is not None else 0
        if reference is not None and request.offset > size:
            raise InvalidField("offset", f"{request.offset} is beyond the value's {size} bytes")
        position = 0
        sent = False
        for digest in chunks:
            try:
                data = await self._blobs.get(digest)
            except ChunkMissing as error:
                raise self._not_found(request.digest, domain) from error
            if not sent:
                await self._reads.note(
                    caller, request, "download", domain, f"blobs/{request.digest}"
                )
            piece = data[max(0, request.offset - position) :]
            if piece or not sent:
                sent = True
                yield node_pb2.DownloadBlobResponse(
                    offset=position + len(data) - len(piece),
                    data=piece,
                    size_bytes=size or len(data),
                )
            position += len(data)

    async def _find(
        self, digest: str, sees: DomainVisibility
    ) -> tuple[str, observation_pb2.BlobRef | None, bool]:
        """Returns the domain and the reference of an inventory that names a blob, and whether the caller may have the
        blob. Without such an inventory, the blob can only be a single chunk.
        """
        referring_domain = ""
        for domain, reference in _references_to(self._state, digest, sees):
            if not await self._blobs.missing_for_owners(
                ContentClaim(domain, d) for d in chunk_digests(reference)
            ):
                return domain, reference, True
            referring_domain = domain
        reporters = await self._blobs.owners.reported.of(digest)
        uploaders = await self._blobs.owners.uploaded.of(digest)
        # Content that no domain has reported belongs to the controller's own domain.
        return referring_domain, None, any(map(sees, (reporters or {self._own_domain}) | uploaders))

    def _not_found(self, digest: str, domain: str) -> NotFound | ContentNotCopied:
        """Returns the error for an unavailable blob. `domain` is that of a visible inventory that names it, if any."""
        if restricted_by := restricting_domain(self._state, BLOBS, domain, self._own_domain):
            return NotFound(
                f"{digest} is kept in {restricted_by} by its data policy; ask the controller of {restricted_by}",
                digest=digest,
                domain=restricted_by,
            )
        if why := incomplete_reason(self._blobs.additions):
            return ContentNotCopied(digest, why)
        return NotFound(
            f"{digest} is not held here for a domain that you may read, or not whole; ask the controller of the node "
            "that reported it",
            digest=digest,
        )


def check_digest(digest: str, field: str) -> None:
    """Raises `InvalidWrite`, which names the field."""
    if not DIGEST_PATTERN.fullmatch(digest):
        raise InvalidField(
            field, f"{digest[:80]!r} is not of the form sha256: and 64 hexadecimal digits"
        )


def _references_to(
    state: FederationState, digest: str, sees: DomainVisibility
) -> list[tuple[str, observation_pb2.BlobRef]]:
    """Returns the references that list the chunks of a blob: at most one of each domain that the caller sees."""
    wanted, sees = digest.encode(), cache(sees)
    scan = StateScan(state)
    references: dict[str, observation_pb2.BlobRef] = {}
    for domain, subject in state.subjects_everywhere("nodes"):
        if (
            domain in references
            or not sees(domain)
            or not may_have_flags(state, domain, subject, HAS_BLOBS)
        ):
            continue
        for write in scan.siblings(Key(domain, subject, INVENTORY)):
            # The digest appears literally in the event, so only events that contain it need decoding.
            if wanted in write.raw:
                references.update(
                    (domain, each) for each in write.body().blobs if each.digest == digest
                )
    return list(references.items())
