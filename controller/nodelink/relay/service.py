"""The gRPC service `RelayLinkService`: runs the relays' streams. `NodeLinkService` serves the nodes behind them."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from datetime import timedelta
from typing import Any

from controller.auth.client_identity import check_client
from controller.nodelink.handshake import (
    REJECTED_RETRY_S,
    ConnectionRejected,
    check_names,
    find_home,
    next_frame,
)
from controller.nodelink.link import NOT_LEADER_MESSAGE, goodbye
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.relay.deposits import Deposits
from controller.nodelink.relay.stream import MAX_MESSAGE_BYTES, MAX_NODES_PER_RELAY, RelayStream
from controller.nodelink.reports import ProtocolBroken
from controller.nodelink.suspended_fragments import SuspendedFragments
from controller.replica.journal import Journal
from federation.events.aspects import NODE_SPEC
from souverix.agent.v1 import nodelink_pb2, relay_pb2, relay_pb2_grpc
from souverix.tasks import spawn
from souverix.transport.flow import resumption_of
from souverix.transport.fragments import FragmentError
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2

_log = logging.getLogger(__name__)

Request = relay_pb2.RelayLinkServiceConnectRequest
Response = relay_pb2.RelayLinkServiceConnectResponse

#: Relays that may be connected at once. Each may carry thousands of nodes.
MAX_RELAYS = 1_000

#: Deposits of one relay that may be committed at once.
MAX_CONCURRENT_DEPOSITS = 4

#: Retry delay for a relay that is rejected for no fault of its own.
BUSY_RETRY_S = 5.0


class RelayLinkService(relay_pb2_grpc.RelayLinkServiceServicer):
    """Serves relays. Streams exist only while `run` runs."""

    def __init__(self, link_manager: LinkManager) -> None:
        self._link_manager = link_manager
        self._replica = link_manager.replica
        self._deposits = Deposits(link_manager)
        #: There are few relays, so they keep the timing of a small zone.
        self._timing = replace(link_manager.links.timing, nodes=0)
        self._suspended_fragments = SuspendedFragments(MAX_MESSAGE_BYTES)
        #: The streams of the connected relays, by the relay's id.
        self.streams: dict[str, RelayStream] = {}

    async def run(self, journal: Journal) -> None:
        """Ends the streams of relays that are silent for too long. Ends all streams when the leadership ends."""
        try:
            while True:
                await asyncio.sleep(self._timing.interval_s)
                now_s = time.monotonic()
                for stream in list(self.streams.values()):
                    if now_s - stream.heard_s > stream.allowed_silence_s(
                        self._timing.node_silence_s
                    ):
                        stream.end(nodelink_pb2.LINK_END_UNSPECIFIED, "no heartbeat came in time")
        finally:
            for stream in list(self.streams.values()):
                stream.end(nodelink_pb2.LINK_END_NOT_LEADER, NOT_LEADER_MESSAGE)

    def stop(self) -> None:
        """Ends the streams of all relays because the process stops."""
        for stream in list(self.streams.values()):
            stream.end(nodelink_pb2.LINK_END_SHUTDOWN, "the controller's process stops")

    async def Connect(  # noqa: N802 the method's name in the contract
        self, request_iterator: AsyncIterator[Request], context: Any
    ) -> AsyncGenerator[Response, None]:
        """Serves one relay's stream."""
        try:
            journal = await self._link_manager.serving_journal()
            stream = self._open(await next_frame(request_iterator, "hello"), context.peer())
        except ConnectionRejected as refusal:
            body = goodbye(
                refusal.reason, str(refusal), refusal.retry_after_s, refusal.leader_address
            ).goodbye
            yield Response(goodbye=body)
            return
        reader = spawn(self._read(stream, journal, request_iterator), on_failure=None)
        _log.info("relay linked", extra={"relay": stream.relay})
        try:
            async for message in stream.frames():
                yield message
        finally:
            reader.cancel()
            if self.streams.get(stream.relay) is stream:
                del self.streams[stream.relay]
                self._suspended_fragments.suspend(stream.relay, stream.flow.reassembler)
            nodes = len(stream)
            await stream.stop()
            cause = stream.cause or "closed by the relay"
            _log.info(
                "relay disconnected", extra={"relay": stream.relay, "nodes": nodes, "cause": cause}
            )

    # Handshake.

    def _open(self, hello: relay_pb2.RelayHello, peer: str) -> RelayStream:
        now_s = time.monotonic()
        self._check(hello)
        self._make_room(hello, now_s)
        stream = self.streams[hello.relay] = RelayStream(self._link_manager, hello, peer, now_s)
        flow = stream.flow
        flow.reassembler = self._suspended_fragments.resume(hello.relay)
        flow.start(hello.resumption.held)
        welcome = relay_pb2.RelayWelcome(
            fence=self._link_manager.fence(0),
            heartbeat_interval=timedelta(seconds=self._timing.interval_s),
            silence_limit=timedelta(seconds=self._timing.leader_silence_s),
            max_nodes=MAX_NODES_PER_RELAY,
            resumption=resumption_of(flow.reassembler),
        )
        stream.answer(Response(welcome=welcome))
        return stream

    def _check(self, hello: relay_pb2.RelayHello) -> None:
        """Rejects a relay that does not belong to this controller, or a node that is not a relay."""
        check_names(hello.relay, hello.source, hello.relay_version)
        check_client(Kind.RELAY, hello.relay, self._replica.config.controller.domain)
        home = find_home(self._replica.state, self._replica.config.controller.id, hello.relay)
        if home is None:
            return
        spec = NODE_SPEC.read(self._replica.state, home.domain, f"nodes/{hello.relay}")
        if spec is not None and spec.kind != node_pb2.NODE_KIND_RELAY:
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_PROTOCOL_ERROR,
                f"{hello.relay} is described as {node_pb2.NodeKind.Name(spec.kind)}, which carries no nodes; name the "
                "relay's own node",
                REJECTED_RETRY_S,
            )

    def _make_room(self, hello: relay_pb2.RelayHello, now_s: float) -> None:
        """Replaces an earlier stream of this relay. Rejects another relay of the same name while the first is alive."""
        existing = self.streams.get(hello.relay)
        if existing is not None:
            silent_s = now_s - existing.heard_s
            grace_s = existing.allowed_silence_s(self._timing.node_silence_s)
            if existing.source != hello.source and not existing.is_over and silent_s <= grace_s:
                raise ConnectionRejected(
                    nodelink_pb2.LINK_END_DUPLICATE,
                    f"a relay {hello.relay} is linked already (last heard {silent_s:.1f} s ago); give one of them "
                    "another id, or wait until the other is silent",
                    max(1.0, grace_s - silent_s),
                )
            existing.end(nodelink_pb2.LINK_END_DUPLICATE, "the relay has reconnected")
            self._suspended_fragments.suspend(hello.relay, existing.flow.reassembler)
        elif len(self.streams) >= MAX_RELAYS:
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNSPECIFIED,
                f"{len(self.streams)} relays are linked, as many as this controller may hold",
                BUSY_RETRY_S,
            )

    # Open stream.

    async def _read(
        self, stream: RelayStream, journal: Journal, requests: AsyncIterator[Request]
    ) -> None:
        """Reads the stream until it ends. Then sets the reason why it ended."""
        try:
            async with asyncio.TaskGroup() as deposits:
                with contextlib.suppress(StopAsyncIteration):
                    await self._read_frames(stream, journal, requests, deposits)
            stream.left()
        except* (ProtocolBroken, FragmentError) as broken:
            cause = str(broken.exceptions[0])
            _log.warning("relay protocol error", extra={"relay": stream.relay, "error": cause})
            stream.end(nodelink_pb2.LINK_END_PROTOCOL_ERROR, cause, REJECTED_RETRY_S)
        except* Exception as failed:  # noqa: BLE001 one relay's failure must not end the others
            _log.exception("relay stream failed", extra={"relay": stream.relay}, exc_info=failed)
            message = "the controller failed on this stream; its log says more"
            stream.end(nodelink_pb2.LINK_END_UNSPECIFIED, message, BUSY_RETRY_S)

    async def _read_frames(
        self,
        stream: RelayStream,
        journal: Journal,
        requests: AsyncIterator[Request],
        deposits: asyncio.TaskGroup,
    ) -> None:
        async for received in requests:
            if stream.is_over:
                return
            now_s = time.monotonic()
            if (request := stream.receive(received, now_s)) is None:
                continue
            match request.WhichOneof("kind"):
                case "heartbeats":
                    stream.take_heartbeats(request.heartbeats, now_s)
                case "requests":
                    await stream.take_requests(request.requests)
                case "deposit":
                    if stream.deposits >= MAX_CONCURRENT_DEPOSITS:
                        raise ProtocolBroken(
                            f"more than {MAX_CONCURRENT_DEPOSITS} deposits are under way"
                        )
                    stream.deposits += 1
                    deposits.create_task(self._deposit(stream, journal, request.deposit))
                case "goodbye":
                    return
                case "hello":
                    raise ProtocolBroken("a second handshake on one stream")
                case _:
                    raise ProtocolBroken("a frame has no content that this version knows")

    async def _deposit(
        self, stream: RelayStream, journal: Journal, deposit: relay_pb2.Deposit
    ) -> None:
        try:
            ack = await self._deposits.take(stream.relay, stream.peer, journal, deposit)
        finally:
            stream.deposits -= 1
        stream.answer(Response(deposit=ack))
