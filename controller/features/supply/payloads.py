"""Transfers artifact content to and from users, nodes, relays and child controllers."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager
from functools import lru_cache, partial
from itertools import pairwise

import grpc

from controller.auth.caller import Caller
from controller.auth.methods import METHODS, method_for_request
from controller.content.blobs import BlobStore
from controller.content.content_feed import incomplete_reason
from controller.errors.exceptions import AccessDenied, ContentNotCopied, ServiceError
from controller.features.supply.uploads import audit_upload, record_owner, resolve_upload_owner
from controller.fleet.commands.targets import delivered_domains, delivering_controller
from controller.fleet.state_view import find_node_placement
from controller.fleet.supply.other_releases import find_delta_base_digests
from controller.replica.replica import Replica
from controller.rpc.admission.content_use import find_payload_use
from controller.rpc.audited_calls import audit_or_log
from controller.rpc.blobs import check_digest
from controller.rpc.restricted_data import check_reader
from controller.rpc.services import ServicePart
from controller.scheduling.token_bucket import TokenBucket
from controller.sync.content.payload_authorizer import PayloadAuthorizer
from controller.sync.content.replicated_payloads import ReplicatedPayloads
from federation.errors import InvalidField, NotFound, WrongState
from federation.state.data_policy import PAYLOADS
from souverix.agent.v1 import delta_pb2
from souverix.internal.v1 import payload_owners_pb2
from souverix.payloads.errors import PayloadError, PayloadNotFound
from souverix.payloads.files import CHUNK_BYTES, PayloadChunk, PayloadChunks
from souverix.payloads.pacing import next_grant, pace_chunks
from souverix.payloads.rebuilder import MAX_BASES
from souverix.payloads.transfers import MAX_CACHED_CHUNKS
from souverix.v1 import payload_pb2

#: Idle timeout of an upload, in seconds. Retries of a stalled upload are rejected until it times out.
UPLOAD_IDLE_TIMEOUT_S = 30.0

#: Token bucket limits for delta generation. Each child's subtree has a bucket, as does the controller's own domain.
#: Callers that exceed the limit download the full payload.
DELTA_BURST, DELTA_INTERVAL_S = 24, 60.0

_MACHINE_KINDS = METHODS[method_for_request(payload_pb2.DownloadPayloadRequest())].machines


class PayloadMethods(ServicePart):
    """Implements the payload RPCs. `on_change` is called with the digest of each uploaded or deleted payload."""

    def __init__(
        self,
        replica: Replica,
        payloads: ReplicatedPayloads,
        payload_authorizer: PayloadAuthorizer,
        blobs: BlobStore,
        on_change: Callable[[str], None],
    ) -> None:
        super().__init__(replica)
        self._blobs = blobs
        self._payloads = payloads
        self._payload_authorizer = payload_authorizer
        self._on_change = on_change
        self._delta_budgets: dict[str, TokenBucket] = {}

    async def upload_payload(
        self, requests: AsyncIterator[payload_pb2.UploadPayloadRequest], caller: Caller
    ) -> payload_pb2.UploadPayloadResponse:
        """Stores an uploaded payload, resuming a partial upload if there is one.

        The caller does not have to resend stored bytes to prove possession, because its role in this controller's
        domain already allows it to download them.

        Raises:
            InvalidField: If the stream is empty or a chunk is too large.
            ServiceError: If the offset does not match the number of stored bytes.
        """
        first_request = await _next_request(requests)
        if first_request is None:
            raise InvalidField("digest", "is missing: the stream is empty")
        check_digest(first_request.digest, "digest")
        self._replica.require_leader()  # Only the leader can write the audit record.
        owner = resolve_upload_owner(self._replica, first_request.domain)

        async def read_chunks(digest: str, stored_bytes: int) -> PayloadChunks:
            if first_request.offset != stored_bytes:
                raise ServiceError(
                    grpc.StatusCode.ABORTED,
                    "UPLOAD_OFFSET",
                    f"cannot resume the upload of {digest} at offset {first_request.offset}; resume at offset "
                    f"{stored_bytes}",
                )
            request: payload_pb2.UploadPayloadRequest | None = first_request
            while request is not None:
                if len(request.data) > CHUNK_BYTES:
                    raise InvalidField("data", f"must be at most {CHUNK_BYTES} bytes")
                yield PayloadChunk(0, request.data, first_request.size_bytes)
                request = await _next_request(requests)

        await self._payloads.store_upload(first_request.digest, read_chunks)
        pending_replicas = self._payloads.additions.lagging_replicas()
        await record_owner(self._payload_authorizer.owners, owner, [first_request.digest])
        self._on_change(first_request.digest)
        await audit_upload(self._replica, caller, first_request, owner, f"payloads/{first_request.digest}")
        await self._blobs.additions.wait_until_replicated()
        return payload_pb2.UploadPayloadResponse(
            payload=await self._payloads.stat(first_request.digest), pending_replicas=pending_replicas
        )

    async def download_payload(
        self, request: payload_pb2.DownloadPayloadRequest, caller: Caller
    ) -> AsyncGenerator[bytes]:
        """Streams a payload as serialized responses, even while it is still being fetched from the parent."""
        with self._translate_not_found(request.digest):
            await self._authorize_download(request.digest, caller)
            arguments = (request.digest, request.offset, request.chunk_bytes)
            async with aclosing(self._payloads.read(*arguments)) as chunks:
                async for chunk in chunks:
                    yield _serialize_chunk(chunk)

    async def download_payload_paced(
        self, grants: AsyncIterator[payload_pb2.DownloadPayloadPacedRequest], caller: Caller
    ) -> AsyncGenerator[bytes]:
        """Like `download_payload`, but sends only as much data as the caller's flow-control grants allow."""
        first_grant = await next_grant(grants)
        with self._translate_not_found(first_grant.digest):
            await self._authorize_download(first_grant.digest, caller)
            source = self._payloads.read(first_grant.digest, first_grant.offset)
            async with aclosing(pace_chunks(source, first_grant, grants)) as chunks:
                async for chunk in chunks:
                    yield _serialize_chunk(chunk)

    @contextmanager
    def _translate_not_found(self, digest: str) -> Iterator[None]:
        """Converts not-found errors to `ContentNotCopied` if the payload may still be on another replica."""
        # Check first, because replication may finish during the lookup. Payload ownership replicates with the blobs.
        reason = incomplete_reason(self._payloads.additions, self._blobs.additions)
        try:
            yield
        except (PayloadNotFound, NotFound) as error:
            if reason:
                raise ContentNotCopied(digest, reason) from error
            raise

    async def _authorize_download(self, digest: str, caller: Caller) -> None:
        """Authorizes a payload download. Raises `InvalidField`, `AccessDenied` or `PayloadError`."""
        check_digest(digest, "digest")
        readers = self._reader_domains(caller)
        check_reader(self._replica, caller, PAYLOADS)
        if not readers:
            return
        for delta in self._payloads.deltas_with_digest(digest):
            delta_digests = (delta.base_digest, delta.payload_digest)
            if all([await self._payload_authorizer.is_allowed(readers, endpoint) for endpoint in delta_digests]):
                return
        try:
            await self._payload_authorizer.require_access(readers, digest)
        except PayloadError as error:
            self._payloads.record_result(digest, error)
            raise

    async def find_delta(self, request: delta_pb2.FindDeltaRequest, caller: Caller) -> delta_pb2.FindDeltaResponse:
        """Finds or generates a delta between two releases of a component.

        The caller needs access to both payloads, because a delta reveals information about both.
        """
        with self._translate_not_found(request.digest):
            await self._authorize_download(request.digest, caller)
        readers = self._reader_domains(caller)
        domains = readers or self._state.authority.list_subtree(self._own_domain)
        valid_bases = find_delta_base_digests(self._state, domains, request.digest)
        bases = [
            base
            for base in request.base_digests[:MAX_BASES]
            if base in valid_bases and (not readers or await self._payload_authorizer.is_allowed(readers, base))
        ]
        delta = await self._payloads.find(request.digest, bases, partial(self._try_consume_delta_token, caller))
        return delta_pb2.FindDeltaResponse(delta=delta)

    def _try_consume_delta_token(self, caller: Caller) -> bool:
        """Consumes a delta token, if available. A child's subtree shares one bucket, so new domains add no quota."""
        path = self._state.authority.get_path(caller.issued_by) or ()
        branch = next((child for parent, child in pairwise(path) if parent == self._own_domain), "")
        now_s = time.monotonic()
        new_bucket = TokenBucket(1 / DELTA_INTERVAL_S, DELTA_BURST, now_s)
        return self._delta_budgets.setdefault(branch, new_bucket).take(now_s)

    async def get_payload_owners(
        self, request: payload_owners_pb2.GetPayloadOwnersRequest, caller: Caller
    ) -> payload_owners_pb2.GetPayloadOwnersResponse:
        """Returns the domains in the calling controller's subtree that own a payload."""
        check_digest(request.digest, "digest")
        self._require_caller_in_subtree(caller)
        problem = await self._payload_authorizer.fetch_upstream_owners(request.digest) or incomplete_reason(
            self._blobs.additions
        )
        subtree_root = caller.issued_by or self._own_domain
        return payload_owners_pb2.GetPayloadOwnersResponse(
            domains=await self._payload_authorizer.owners_within(subtree_root, request.digest), problem=problem
        )

    def _reader_domains(self, caller: Caller) -> set[str]:
        """Returns the domains on whose behalf a machine may download. Raises `AccessDenied`.

        An empty set means unrestricted access. It is returned for users, who are authorized by RBAC, and when TLS is
        off.
        """
        table, domain = self._state.authority, caller.issued_by
        kind, _, name = caller.principal.partition(":")
        if not domain or kind not in _MACHINE_KINDS:
            return set()
        self._require_caller_in_subtree(caller)
        if kind == "controller":
            return {domain, *table.list_subtree(domain)}
        # A domain without its own controller uses certificates issued by an ancestor.
        if kind == "relay":
            served_domains = set(delivered_domains(table, delivering_controller(table, domain) or ""))
        else:
            placement = find_node_placement(self._state, f"nodes/{name}")
            served_domains = {placement.domain} if placement is not None else set()
        return {domain, *(candidate for candidate in served_domains if table.is_within(candidate, domain))}

    def _require_caller_in_subtree(self, caller: Caller) -> None:
        """Raises `AccessDenied` if the caller's certificate was issued outside this controller's subtree."""
        domain = caller.issued_by
        if domain and not self._state.authority.is_within(domain, self._own_domain):
            raise AccessDenied(
                f"{caller.principal} belongs to domain {domain}, which is not a descendant of "
                f"{self._own_domain}; it must download payloads from its own domain's controller",
                principal=caller.principal,
            )

    async def get_payload(
        self, request: payload_pb2.GetPayloadRequest, caller: Caller
    ) -> payload_pb2.GetPayloadResponse:
        """Returns a payload's local storage status."""
        check_digest(request.digest, "digest")
        return payload_pb2.GetPayloadResponse(payload=await self._payloads.stat(request.digest))

    async def delete_payload(
        self, request: payload_pb2.DeletePayloadRequest, caller: Caller
    ) -> payload_pb2.DeletePayloadResponse:
        """Deletes a payload from all replicas.

        Raises `NotFound` or `ContentNotCopied` if the payload is not stored locally, and `WrongState` if it is in use.
        """
        check_digest(request.digest, "digest")
        with self._translate_not_found(request.digest):
            if not (await self._payloads.stat(request.digest)).stored_bytes:
                raise NotFound(f"payload {request.digest} not found on this controller", digest=request.digest)
        if not request.force and (
            use := find_payload_use(self._state, self._replica.nodes, self._own_domain, request.digest)
        ):
            raise WrongState(
                f"payload {request.digest} is in use: {use}; use --force to delete it anyway", digest=request.digest
            )
        self._replica.require_leader()  # Only the leader can write the audit record.
        await self._payloads.delete(request.digest)
        self._on_change(request.digest)
        await audit_or_log(
            self._replica,
            caller,
            request,
            resource=f"payloads/{request.digest}",
            changes=[{"field": "held", "old_value": "true"}],
        )
        return payload_pb2.DeletePayloadResponse()


@lru_cache(MAX_CACHED_CHUNKS)
def _serialize_chunk(chunk: PayloadChunk) -> bytes:
    """Serializes a chunk. The cache lets concurrent downloads share the result."""
    return payload_pb2.DownloadPayloadResponse(**chunk._asdict()).SerializeToString()


async def _next_request(
    requests: AsyncIterator[payload_pb2.UploadPayloadRequest],
) -> payload_pb2.UploadPayloadRequest | None:
    """Returns the next upload message, or None at the end of the stream. Raises `ServiceError` on an idle timeout."""
    try:
        async with asyncio.timeout(UPLOAD_IDLE_TIMEOUT_S):
            return await anext(requests, None)
    except TimeoutError as error:
        raise ServiceError(
            grpc.StatusCode.DEADLINE_EXCEEDED,
            "UPLOAD_STALLED",
            f"upload stalled: no data received for {UPLOAD_IDLE_TIMEOUT_S:g} s; retry to resume the upload",
        ) from error
