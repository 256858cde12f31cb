"""Fetches payloads from the parent with dedicated RPCs, so that large files do not delay the sync session."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import aclosing
from functools import partial

import grpc

from controller.config.sections import ParentSection
from controller.replica.replica import Replica
from controller.sync.links import Links
from controller.sync.parent_tls import tls_to_parent
from controller.sync.strategy import get_effective_sync_strategy
from souverix.agent.v1 import delta_pb2
from souverix.dial.dialer import Dialer
from souverix.internal.v1 import payload_owners_pb2, payload_owners_pb2_grpc
from souverix.payloads.download import OPTIONS, download, find_delta
from souverix.payloads.errors import PayloadUnavailable
from souverix.payloads.files import PayloadChunks
from souverix.payloads.link_limits import NO_LIMITS, LinkLimits
from souverix.v1 import authority_pb2

#: Timeout for an ownership query. It allows for connection setup over several consecutive satellite links.
REQUEST_TIMEOUT_S = 120.0

#: After the first replica responds, the others get this grace period plus four times the first response time.
RESPONSE_GRACE_S = 2.0


class ParentPayloadClient:
    """A client for the parent controller's payload service."""

    def __init__(self, replica: Replica, links: Links, parent: ParentSection) -> None:
        self._replica = replica
        self._links = links
        self._parent = parent
        self._tls = partial(tls_to_parent, replica)

    async def fetch(self, digest: str, offset: int, limits: LinkLimits = NO_LIMITS) -> PayloadChunks:
        """Streams a payload from `offset`, subject to the link's `limits`. Raises `PayloadError`."""
        self._check_may_connect()
        chunks = download(await self.addresses(), self._tls, digest, offset, limits)
        async with aclosing(chunks):
            async for chunk in chunks:
                yield chunk

    async def find_delta(self, digest: str, bases: Sequence[str]) -> delta_pb2.Delta | None:
        """Asks the parent for a delta from one of `bases` to `digest`. Raises `PayloadUnavailable`."""
        self._check_may_connect()
        return await find_delta(await self.addresses(), self._tls, digest, bases)

    async def query_owners(self, digest: str) -> payload_owners_pb2.GetPayloadOwnersResponse:
        """Asks the parent which domains in this subtree own a payload. Raises `PayloadUnavailable`.

        All of the parent's replicas are queried, because an upload may be known only to the replica that received it.
        """
        self._check_may_connect()
        responses: list[payload_owners_pb2.GetPayloadOwnersResponse] = []
        errors: list[str] = []
        started_s = time.monotonic()

        async def query_address(address: str) -> None:
            """Queries every replica that `address` resolves to. Unreachable IPs are ignored if another responds."""
            request = payload_owners_pb2.GetPayloadOwnersRequest(digest=digest)
            has_response, has_more_routes = False, True
            async with Dialer(OPTIONS) as dialer:
                try:
                    while has_more_routes:
                        async with await dialer.open([address], self._tls()) as connection:
                            stub = payload_owners_pb2_grpc.PayloadOwnerServiceStub(connection.channel)
                            responses.append(await stub.GetPayloadOwners(request))
                        if len(responses) == 1 and not timeout.expired():
                            wait_s = RESPONSE_GRACE_S + 4 * (time.monotonic() - started_s)
                            timeout.reschedule(asyncio.get_running_loop().time() + wait_s)
                        has_response, has_more_routes = True, dialer.record_rejection(connection.route)
                except grpc.aio.AioRpcError as error:
                    if not has_response:
                        errors.append(f"{address}: {error.details()}")

        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S) as timeout:
                await asyncio.gather(*map(query_address, await self.addresses()))
        except TimeoutError:
            errors.append(f"a replica of {self._parent.controller} did not respond in time")
        errors += [response.problem for response in responses if response.problem]
        return payload_owners_pb2.GetPayloadOwnersResponse(
            domains=sorted({domain for response in responses for domain in response.domains}),
            problem=next(iter(errors), ""),
        )

    def _check_may_connect(self) -> None:
        if get_effective_sync_strategy(self._replica).mode == authority_pb2.SYNC_MODE_MANUAL:
            raise PayloadUnavailable(
                "cannot fetch payloads from the parent in manual sync mode; upload the payload to this controller"
            )

    async def addresses(self) -> list[str]:
        """Returns the parent's addresses, starting with the one that the sync session uses.

        If all children use the same replica, the parent has to fetch each payload only once.
        """
        session, addresses = self._links.parent, self._links.parent_addresses
        if not self._replica.is_leader:
            await addresses.load()
        session_address = session.address if session is not None else ""
        return sorted(addresses.current, key=lambda address: address != session_address)
