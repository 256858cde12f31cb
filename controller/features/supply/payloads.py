"""PayloadService: the content of artifacts, for users, and for the machines of the subtree."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager
from functools import lru_cache, partial
from itertools import pairwise

import grpc

from controller.auth.caller import Caller
from controller.auth.methods import METHODS, method_for_request
from controller.errors.exceptions import AccessDenied, ContentNotCopied, ServiceError
from controller.features.supply.uploads import audit_upload, owner_of_upload, record_owner
from controller.fleet.commands.targets import delivered_domains, delivering_controller
from controller.fleet.facts import find_node_home
from controller.fleet.supply.other_releases import find_delta_base_digests
from controller.replica.additions import incomplete_reason
from controller.replica.blobs import BlobStore
from controller.replica.replica import Replica
from controller.rpc.audited_calls import audit_or_log
from controller.rpc.blobs import check_digest
from controller.rpc.restricted_data import check_reader
from controller.rpc.rules.content_use import find_payload_use
from controller.rpc.services import ServicePart
from controller.scheduling.token_bucket import TokenBucket
from controller.sync.content.kept_payloads import ReplicatedPayloads
from controller.sync.content.payload_rights import PayloadAuthorizer
from federation.errors import InvalidField, NotFound, WrongState
from federation.state.data_policy import PAYLOADS
from souverix.payloads.errors import PayloadAbsent, PayloadError
from souverix.payloads.files import PIECE_BYTES, Piece, Pieces
from souverix.payloads.pacing import next_grant, paced
from souverix.payloads.rebuilding import MAX_BASES
from souverix.payloads.transfers import MAX_RECENT
from souverix.v1 import payload_pb2

#: Time in seconds after which a silent upload ends. Its user may begin again, and would be refused until then.
UPLOAD_SILENCE_S = 30.0

#: Deltas that are made for the machines of one child's subtree, or of the controller's own domain: so many at once, and
#: then one every so many seconds. Beyond that, they get the whole payload.
DELTA_BURST, DELTA_INTERVAL_S = 24, 60.0

_MACHINES = METHODS[method_for_request(payload_pb2.DownloadPayloadRequest())].machines


class PayloadMethods(ServicePart):
    """The payloads of one replica. `on_change` is called with the digest of each upload and deletion."""

    def __init__(
        self,
        replica: Replica,
        payloads: ReplicatedPayloads,
        rights: PayloadAuthorizer,
        blobs: BlobStore,
        on_change: Callable[[str], None],
    ) -> None:
        super().__init__(replica)
        self._blobs = blobs
        self._payloads = payloads
        self._rights = rights
        self._on_change = on_change
        self._delta_budgets: dict[str, TokenBucket] = {}

    async def upload_payload(
        self, requests: AsyncIterator[payload_pb2.UploadPayloadRequest], caller: Caller
    ) -> payload_pb2.UploadPayloadResponse:
        """Takes a payload, from the position on at which an earlier upload ended.

        What is here already need not be sent. The caller may download it: its role is in this controller's domain.
        Raises `InvalidField` if the stream is empty or a piece is too large, and `ServiceError` if the offset is wrong.
        """
        first = await _next(requests)
        if first is None:
            raise InvalidField("digest", "is missing: the stream is empty")
        check_digest(first.digest, "digest")
        self._replica.require_leader()  # A standby could not audit it.
        owner = owner_of_upload(self._replica, first.domain)

        async def pieces(digest: str, stored_bytes: int) -> Pieces:
            if first.offset != stored_bytes:
                raise ServiceError(
                    grpc.StatusCode.ABORTED,
                    "UPLOAD_OFFSET",
                    f"{stored_bytes} bytes of {digest} are here: continue there, not at {first.offset}",
                )
            request: payload_pb2.UploadPayloadRequest | None = first
            while request is not None:
                if len(request.data) > PIECE_BYTES:
                    raise InvalidField("data", f"has more than {PIECE_BYTES} bytes")
                yield Piece(0, request.data, first.size_bytes)
                request = await _next(requests)

        await self._payloads.take(first.digest, pieces)
        lacking = self._payloads.additions.lacking()
        await record_owner(self._rights.owners, owner, [first.digest])
        self._on_change(first.digest)
        await audit_upload(self._replica, caller, first, owner, f"payloads/{first.digest}")
        await self._blobs.additions.copied()
        return payload_pb2.UploadPayloadResponse(
            payload=await self._payloads.stat(first.digest), pending_replicas=lacking
        )

    async def download_payload(
        self, request: payload_pb2.DownloadPayloadRequest, caller: Caller
    ) -> AsyncGenerator[bytes]:
        """Yields a payload in encoded pieces. It may be arriving from the parent at the same time."""
        with self._doubting_absence(request.digest):
            await self._check_download(request.digest, caller)
            arguments = (request.digest, request.offset, request.chunk_bytes)
            async with aclosing(self._payloads.read(*arguments)) as pieces:
                async for piece in pieces:
                    yield _encoded(piece)

    async def download_payload_paced(
        self, grants: AsyncIterator[payload_pb2.DownloadPayloadPacedRequest], caller: Caller
    ) -> AsyncGenerator[bytes]:
        """Like `download_payload`, as far as the caller grants."""
        first = await next_grant(grants)
        with self._doubting_absence(first.digest):
            await self._check_download(first.digest, caller)
            whole = self._payloads.read(first.digest, first.offset)
            async with aclosing(paced(whole, first, grants)) as pieces:
                async for piece in pieces:
                    yield _encoded(piece)

    @contextmanager
    def _doubting_absence(self, digest: str) -> Iterator[None]:
        """Raises `ContentNotCopied` in place of an absence, if another replica may have had the payload."""
        # Asked first, because the copy may end during the look-up. The owners of payloads are copied with the blobs.
        why = incomplete_reason(self._payloads.additions, self._blobs.additions)
        try:
            yield
        except (PayloadAbsent, NotFound) as error:
            if why:
                raise ContentNotCopied(digest, why) from error
            raise

    async def _check_download(self, digest: str, caller: Caller) -> None:
        """Raises `InvalidField`, `AccessDenied` and `PayloadError` unless the caller may have a payload."""
        check_digest(digest, "digest")
        readers = self._readers(caller)
        check_reader(self._replica, caller, PAYLOADS)
        if not readers:
            return
        for delta in self._payloads.deltas_with(digest):
            ends = (delta.base_digest, delta.payload_digest)
            if all([await self._rights.allows(readers, each) for each in ends]):
                return
        try:
            await self._rights.check(readers, digest)
        except PayloadError as error:
            self._payloads.remember(digest, error)
            raise

    async def find_delta(
        self, request: payload_pb2.FindDeltaRequest, caller: Caller
    ) -> payload_pb2.FindDeltaResponse:
        """Names a delta between two releases of a component. A delta tells of both, so the caller must have a right to
        both.
        """
        with self._doubting_absence(request.digest):
            await self._check_download(request.digest, caller)
        readers = self._readers(caller)
        domains = readers or self._state.authority.subtree_of(self._own_domain)
        others = find_delta_base_digests(self._state, domains, request.digest)
        bases = [
            base
            for base in request.base_digests[:MAX_BASES]
            if base in others and (not readers or await self._rights.allows(readers, base))
        ]
        delta = await self._payloads.find(request.digest, bases, partial(self._may_make, caller))
        return payload_pb2.FindDeltaResponse(delta=delta)

    def _may_make(self, caller: Caller) -> bool:
        """Takes one delta from the budget of the caller's branch. A child cannot multiply that by creating domains."""
        path = self._state.authority.path_of(caller.issued_by) or ()
        branch = next((child for above, child in pairwise(path) if above == self._own_domain), "")
        now_s = time.monotonic()
        full = TokenBucket(1 / DELTA_INTERVAL_S, DELTA_BURST, now_s)
        return self._delta_budgets.setdefault(branch, full).take(now_s)

    async def get_payload_owners(
        self, request: payload_pb2.GetPayloadOwnersRequest, caller: Caller
    ) -> payload_pb2.GetPayloadOwnersResponse:
        """Tells a child controller which domains of its subtree own a payload."""
        check_digest(request.digest, "digest")
        self._check_below(caller)
        problem = await self._rights.learn(request.digest) or incomplete_reason(
            self._blobs.additions
        )
        below = caller.issued_by or self._own_domain
        return payload_pb2.GetPayloadOwnersResponse(
            domains=await self._rights.owners_within(below, request.digest), problem=problem
        )

    def _readers(self, caller: Caller) -> set[str]:
        """Returns the domains for which a machine downloads. Raises `AccessDenied`.

        Empty for users, who have a role in this controller's domain, and without TLS, where nobody is identified.
        """
        table, domain = self._state.authority, caller.issued_by
        kind, _, name = caller.principal.partition(":")
        if not domain or kind not in _MACHINES:
            return set()
        self._check_below(caller)
        if kind == "controller":
            return {domain, *table.subtree_of(domain)}
        # The certificates of a domain without a controller are those of the domain above.
        if kind == "relay":
            served = set(delivered_domains(table, delivering_controller(table, domain) or ""))
        else:
            home = find_node_home(self._state, f"nodes/{name}")
            served = {home.domain} if home is not None else set()
        return {domain, *(each for each in served if table.is_within(each, domain))}

    def _check_below(self, caller: Caller) -> None:
        """Raises `AccessDenied` for a machine of another part of the tree."""
        domain = caller.issued_by
        if domain and not self._state.authority.is_within(domain, self._own_domain):
            raise AccessDenied(
                f"{caller.principal} belongs to {domain}, which is not below {self._own_domain}: it gets payloads from "
                "the controller of its own domain",
                principal=caller.principal,
            )

    async def get_payload(
        self, request: payload_pb2.GetPayloadRequest, caller: Caller
    ) -> payload_pb2.GetPayloadResponse:
        """Returns how much of a payload is here."""
        check_digest(request.digest, "digest")
        return payload_pb2.GetPayloadResponse(payload=await self._payloads.stat(request.digest))

    async def delete_payload(
        self, request: payload_pb2.DeletePayloadRequest, caller: Caller
    ) -> payload_pb2.DeletePayloadResponse:
        """Deletes a payload at all replicas. Raises `NotFound` or `ContentNotCopied` if nothing is here, and
        `WrongState` if it is in use.
        """
        check_digest(request.digest, "digest")
        with self._doubting_absence(request.digest):
            if not (await self._payloads.stat(request.digest)).stored_bytes:
                raise NotFound(f"nothing of {request.digest} is here", digest=request.digest)
        if not request.force and (
            use := find_payload_use(self._state, self._own_domain, request.digest)
        ):
            raise WrongState(
                f"payload {request.digest} is in use: {use}; delete it with force if you mean it",
                digest=request.digest,
            )
        self._replica.require_leader()  # A standby could not audit it.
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


@lru_cache(MAX_RECENT)
def _encoded(piece: Piece) -> bytes:
    """Returns a piece in its wire form, once for all who download it at the same time."""
    return payload_pb2.DownloadPayloadResponse(**piece._asdict()).SerializeToString()


async def _next(
    requests: AsyncIterator[payload_pb2.UploadPayloadRequest],
) -> payload_pb2.UploadPayloadRequest | None:
    """Returns the next message of an upload, or None at its end. Raises `ServiceError` if it is silent."""
    try:
        async with asyncio.timeout(UPLOAD_SILENCE_S):
            return await anext(requests, None)
    except TimeoutError as error:
        raise ServiceError(
            grpc.StatusCode.DEADLINE_EXCEEDED,
            "UPLOAD_STALLED",
            f"nothing arrived for {UPLOAD_SILENCE_S:g} s; what is here is kept, so continue the upload",
        ) from error
