"""The relay's server for its agents. They dial it like a controller, but obey only what the controller has sealed.

While the controller can be reached, streams are forwarded to it. Otherwise the relay stores the reports of nodes that
it knows, until the controller is back (store and forward). Then it offers a node's stored reports first, and forwards
the node's stream after that. It must never acknowledge anything itself.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import grpc
import grpc.aio

from souverix.agent.v1 import (
    nodelink_pb2,
    nodelink_pb2_grpc,
    relay_pb2,
    renewal_pb2,
    renewal_pb2_grpc,
)
from souverix.node.clock import Clock, duration, first_done
from souverix.node.errors import StateUnavailable
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.dialling import DialPlan
from souverix.node.link.joining import CALL_TIMEOUT_S, DETAILS
from souverix.node.logs import EventLog
from souverix.node.relay.session import AgentPassage, RelaySession, RelaySessionFull, unsealed
from souverix.node.relay.store import Kept, RelayStore, Remembered
from souverix.node.relay.upstream import Upstream
from souverix.trust.agent_proofs import MAX_CUSTODY_REPORTS

HANDSHAKE_TIMEOUT_S = 10.0
"""Time limit for an agent's hello."""

AWAY_RETRY_S = 1.0
"""When an agent should try again that cannot be served now. The relay's own stream is usually back within seconds."""

REFUSED_RETRY_S = 30.0
"""When an agent should try again whose certificate belongs to another node. A person must act first."""

KEEP_PAUSE_S = 0.1
"""Pause between two writes of received batches, so that the reports of many nodes share one write."""

MAX_TO_KEEP = 1024
"""Most batches received but not yet written, each of 128 KiB and one report. Beyond it these agents must wait."""

MAX_SEQUENCE = 2**62
"""Highest report number that is stored. No agent gets near it, and the database column holds signed numbers."""

DEPOSITS_AT_ONCE = 4
"""Most stored batches offered to the controller at the same time, by the protocol."""

MAX_RENEWALS_AT_ONCE = 16
"""Most renewals at the same time; each is a call to the controller. Refused agents ask again."""

Request = nodelink_pb2.ConnectRequest
Response = nodelink_pb2.ConnectResponse


class RelayServer(nodelink_pb2_grpc.NodeLinkServiceServicer):
    """The node link service for the agents of one relay, and its stream to the controller."""

    def __init__(
        self,
        relay: str,
        plan: DialPlan,
        store: RelayStore,
        clock: Clock,
        certificate: AgentCertificate | None,
    ) -> None:
        self.upstream = Upstream(relay, store.source, plan, clock, self._changed, certificate)
        self._certificate = certificate
        self._store = store
        self._clock = clock
        self._log = EventLog(relay)
        self._welcomes: dict[str, Remembered] = {}
        self._to_keep: list[Kept] = []
        self._written = asyncio.Event()
        #: Set when the controller is back, to make agents dial again whose reports are stored.
        self._back = asyncio.Event()
        #: Nodes that must wait until their stored reports were offered to the controller.
        self._held_back: dict[str, asyncio.Event] = {}
        self._bringing: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Writes received batches until cancelled."""
        while True:
            await asyncio.sleep(KEEP_PAUSE_S)
            self.write()

    async def Connect(  # noqa: N802 the method's name in the contract
        self, request_iterator: AsyncIterator[Request], context: Any
    ) -> AsyncGenerator[Response, None]:
        """Serves one agent's stream."""
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                first = await anext(request_iterator)
                node = first.hello.node
                problem = self._certificate and self._certificate.check_agent(context, node)
                if problem:
                    self._log.warning("agent_refused", of=node, cause=problem)
                    refused = nodelink_pb2.LINK_END_IDENTITY
                    yield _sent_away(problem, REFUSED_RETRY_S, refused)
                    return
                while node in self._held_back:
                    await self._held_back[node].wait()
        except (TimeoutError, StopAsyncIteration):
            yield _sent_away("no handshake in time")
            return
        if not first.HasField("hello"):
            yield _sent_away("the first frame must be a handshake")
            return
        session = self.upstream.session
        frames = self._take_in_custody(first.hello, request_iterator)
        if session is not None:
            frames = self._carry(session, first, request_iterator)
        async for frame in frames:
            yield frame

    # Forwarding to the controller.

    async def _carry(
        self, session: RelaySession, hello: Request, requests: AsyncIterator[Request]
    ) -> AsyncGenerator[Response, None]:
        passage = AgentPassage()
        try:
            index = session.open(passage, hello)
        except RelaySessionFull as full:
            yield _sent_away(str(full))
            return
        reader = asyncio.create_task(self._forward(session, index, requests))
        is_welcomed = False
        try:
            async for frame in passage.frames():
                if not is_welcomed and (content := unsealed(frame)).HasField("welcome"):
                    is_welcomed = True
                    self._welcomes[hello.hello.node] = Remembered(hello.hello.source, content)
                yield frame
        finally:
            reader.cancel()
            session.close(index)

    async def _forward(
        self, session: RelaySession, index: int, requests: AsyncIterator[Request]
    ) -> None:
        async for request in requests:
            await self.upstream.room()
            session.say(index, request)
        session.close(index)

    # Store and forward, while the controller is away.

    async def _take_in_custody(
        self, hello: nodelink_pb2.AgentHello, requests: AsyncIterator[Request]
    ) -> AsyncGenerator[Response, None]:
        """Stores the reports of an agent. It gets no answer, and leaves the stream after a lease TTL."""
        back = self._back
        if not self._stores_for(hello):
            yield _sent_away("the relay has lost its controller, and nothing to keep for this node")
            return
        self._log.info("custody_begins", of=hello.node, backlog=hello.backlog_reports)
        yield Response(custody_offer={})
        await first_done(self._keep(hello, requests), back.wait())
        away = "the relay keeps no more of this node now"
        yield _sent_away("the controller is back" if back.is_set() else away, retry_after_s=0)

    def _stores_for(self, hello: nodelink_pb2.AgentHello) -> bool:
        """Whether the agent has reports, and has met no other master since the last welcome that came through here."""
        try:
            known = self._welcomes.get(hello.node) or self._store.welcome_of(hello.node)
        except StateUnavailable:
            return False
        if known is None or self._store.is_full or not 0 < hello.oldest_report < MAX_SEQUENCE:
            return False
        return known.source == hello.source and known.frame.fence == hello.highest_fence

    async def _keep(self, hello: nodelink_pb2.AgentHello, requests: AsyncIterator[Request]) -> None:
        async for request in requests:
            batch = request.replay_chunk
            is_asked_for = batch.first_sequence == hello.oldest_report and batch.signature
            if not is_asked_for or len(batch.reports) > MAX_CUSTODY_REPORTS:
                continue
            if self._store.is_full:
                return
            while len(self._to_keep) >= MAX_TO_KEEP:
                self._written.clear()
                await self._written.wait()
            self._to_keep.append(Kept(hello.node, hello.source, self._clock.wall_us(), batch))

    def write(self) -> None:
        """Writes received batches and welcomes. If the disk refuses, they are dropped: the agents have the reports."""
        kept, self._to_keep = self._to_keep, []
        welcomes, self._welcomes = self._welcomes, {}
        self._written.set()
        try:
            if kept:
                self._store.keep(kept)
            if welcomes:
                self._store.remember(welcomes.items())
        except StateUnavailable as error:
            self._log.error("not_kept", batches=len(kept), cause=error)

    # When the controller is back.

    def _changed(self) -> None:
        """Called when the session with the controller began or ended."""
        if self._bringing is not None:
            self._bringing.cancel()
            self._bringing = None
        for node in list(self._held_back):
            self._held_back.pop(node).set()
        if self.upstream.session is None:
            return
        self.write()
        try:
            self._store.expire(self._clock.wall_us())
            waiting = self._store.kept_for()
        except StateUnavailable as error:
            self._log.error("kept_unreadable", cause=error)
            return
        self._held_back = {node: asyncio.Event() for node, _ in waiting}
        self._bringing = asyncio.create_task(self._bring_all(waiting))
        self._back.set()
        self._back = asyncio.Event()

    async def _bring_all(self, waiting: list[tuple[str, str]]) -> None:
        turns, held_back = asyncio.Semaphore(DEPOSITS_AT_ONCE), self._held_back

        async def bring(node: str, source: str) -> None:
            try:
                async with turns:
                    await self._bring(node, source)
            except StateUnavailable as error:
                self._log.error("kept_unreadable", of=node, cause=error)
            finally:
                if node in held_back:
                    held_back.pop(node).set()

        await asyncio.gather(*(bring(node, source) for node, source in waiting))

    async def _bring(self, node: str, source: str) -> None:
        """Offers a node's stored batch to the controller. If it is not accepted, it stays for the next session."""
        batch = self._store.batch_of(node, source)
        if batch is None:
            return
        ack = await self.upstream.deposit(relay_pb2.Deposit(node=node, source=source, batch=batch))
        if ack is None:
            return
        self._store.arrived(node, source, ack.sequence)
        if ack.problem:
            self._log.warning("not_taken", of=node, cause=ack.problem)
        else:
            self._log.info("brought", of=node, reports=len(batch.reports), up_to=ack.sequence)


class RelayRenewal(renewal_pb2_grpc.RenewalServiceServicer):
    """Forwards renewals of agents' certificates to the controller, because agents behind a relay reach nothing else.

    The relay must never see a private key. The agent signs what is forwarded, and only the agent can use the answer.
    """

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._under_way = 0

    async def RenewCertificate(  # noqa: N802 the method's name in the contract
        self, request: renewal_pb2.RenewCertificateRequest, context: Any
    ) -> renewal_pb2.RenewCertificateResponse:
        """Forwards an agent's renewal, and returns the controller's answer."""
        presented = context.auth_context().get("x509_pem_cert")
        if not presented or ssl.PEM_cert_to_DER_cert(presented[0].decode()) != request.certificate:
            await context.abort(
                grpc.StatusCode.PERMISSION_DENIED,
                "an agent has the certificate renewed here by which it is connected, and no other",
            )
        channel = self._upstream.channel
        if channel is None or self._under_way >= MAX_RENEWALS_AT_ONCE:
            await context.abort(
                grpc.StatusCode.UNAVAILABLE,
                "the relay cannot pass this on now: its controller is away, or many ask at once; try again later",
            )
        self._under_way += 1
        try:
            stub = renewal_pb2_grpc.RenewalServiceStub(channel)
            answer: renewal_pb2.RenewCertificateResponse = await stub.RenewCertificate(
                request, timeout=CALL_TIMEOUT_S
            )
        except grpc.aio.AioRpcError as error:
            details = (pair for pair in error.trailing_metadata() or () if pair[0] == DETAILS)
            context.set_trailing_metadata(tuple(details))
            await context.abort(error.code(), error.details() or "")
            raise
        finally:
            self._under_way -= 1
        return answer


def _sent_away(
    message: str,
    retry_after_s: float = AWAY_RETRY_S,
    reason: nodelink_pb2.LinkEnd = nodelink_pb2.LINK_END_UNSPECIFIED,
) -> Response:
    retry_after = duration(retry_after_s) if retry_after_s else None
    goodbye = nodelink_pb2.LinkGoodbye(reason=reason, message=message, retry_after=retry_after)
    return Response(goodbye=goodbye)
