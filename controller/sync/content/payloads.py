"""Fetches payloads from the parent, by calls of their own: a large file must not delay events on the session."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import aclosing
from functools import partial

import grpc

from controller.config.sections import ParentSection
from controller.replica.replica import Replica
from controller.sync.links import Links
from controller.sync.strategy import strategy_of
from souverix.dial.dialer import Dialer
from souverix.payloads.download import OPTIONS, download, find_delta
from souverix.payloads.errors import PayloadUnavailable
from souverix.payloads.files import Pieces
from souverix.payloads.link_limits import NO_LIMITS, LinkLimits
from souverix.trust.channels import ClientTls
from souverix.v1 import authority_pb2, payload_pb2, payload_pb2_grpc

#: Longest wait for the owners of a payload, in seconds: new connections over a few satellite links, one after another.
REQUEST_TIMEOUT_S = 120.0

#: Once a replica has answered, the others get this many seconds more, and four times as long as it took.
LATE_ANSWER_S = 2.0


class PayloadsOfParent:
    """The payloads that the parent has, or can fetch."""

    def __init__(self, replica: Replica, links: Links, parent: ParentSection) -> None:
        self._replica = replica
        self._links = links
        self._parent = parent
        self._tls = partial(tls_to_parent, replica)

    async def fetch(self, digest: str, offset: int, limits: LinkLimits = NO_LIMITS) -> Pieces:
        """Yields a payload from an offset on. `limits` are those of the link. Raises `PayloadError`."""
        self._check_may_connect()
        pieces = download(await self.addresses(), self._tls, digest, offset, limits)
        async with aclosing(pieces):
            async for piece in pieces:
                yield piece

    async def find_delta(self, digest: str, bases: Sequence[str]) -> payload_pb2.Delta | None:
        """Names a delta (`souverix.payloads.download.FindDelta`). Raises `PayloadUnavailable`."""
        self._check_may_connect()
        return await find_delta(await self.addresses(), self._tls, digest, bases)

    async def owners(self, digest: str) -> payload_pb2.GetPayloadOwnersResponse:
        """Asks which domains of this subtree own a payload. Raises `PayloadUnavailable`.

        All replicas are asked: each knows the uploads that it has taken.
        """
        self._check_may_connect()
        answers: list[payload_pb2.GetPayloadOwnersResponse] = []
        problems: list[str] = []
        began_s = time.monotonic()

        async def ask(address: str) -> None:
            """Asks each replica that has this name. Not every IP address of a name needs to lead to one."""
            request = payload_pb2.GetPayloadOwnersRequest(digest=digest)
            has_answer, has_other = False, True
            async with Dialer(OPTIONS) as dialer:
                try:
                    while has_other:
                        async with await dialer.open([address], self._tls()) as connection:
                            stub = payload_pb2_grpc.PayloadServiceStub(connection.channel)
                            answers.append(await stub.GetPayloadOwners(request))
                        if len(answers) == 1 and not limit.expired():
                            wait_s = LATE_ANSWER_S + 4 * (time.monotonic() - began_s)
                            limit.reschedule(asyncio.get_running_loop().time() + wait_s)
                        has_answer, has_other = True, dialer.refused(connection.route)
                except grpc.aio.AioRpcError as error:
                    if not has_answer:
                        problems.append(f"{address}: {error.details()}")

        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S) as limit:
                await asyncio.gather(*map(ask, await self.addresses()))
        except TimeoutError:
            problems.append(f"a replica of {self._parent.controller} did not answer in time")
        problems += [answer.problem for answer in answers if answer.problem]
        return payload_pb2.GetPayloadOwnersResponse(
            domains=sorted({domain for answer in answers for domain in answer.domains}),
            problem=next(iter(problems), ""),
        )

    def _check_may_connect(self) -> None:
        if strategy_of(self._replica).mode == authority_pb2.SYNC_MODE_MANUAL:
            raise PayloadUnavailable(
                "this controller connects to its parent only when told to: upload the payload here"
            )

    async def addresses(self) -> list[str]:
        """Returns the open session's address first: if all children ask one replica, it fetches a payload only once."""
        session, addresses = self._links.parent, self._links.parent_addresses
        if not self._replica.is_leader:
            await addresses.load()
        session_address = session.address if session is not None else ""
        return sorted(addresses.current, key=lambda address: address != session_address)


def tls_to_parent(replica: Replica) -> ClientTls | None:
    """Returns the present TLS settings for a connection to the parent; None without TLS."""
    if replica.credentials is None:
        return None
    credentials = replica.credentials.current
    return ClientTls.of(credentials, credentials.controller_name(levels_up=1))
