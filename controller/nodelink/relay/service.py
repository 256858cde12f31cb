"""The `RelayLinkService` gRPC service, which serves relay streams. Relayed nodes share the state of
`NodeLinkService`.
"""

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
    locate_served_node,
    next_frame,
)
from controller.nodelink.link import NOT_LEADER_MESSAGE, build_goodbye
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.relay.buffered_reports import BufferedReportsHandler
from controller.nodelink.relay.stream import MAX_MESSAGE_BYTES, MAX_NODES_PER_RELAY, RelayStream
from controller.nodelink.reports import LinkProtocolError
from controller.nodelink.suspended_fragments import SuspendedFragments
from controller.replica.journal import Journal
from federation.events.aspects import NODE_SPEC
from souverix.agent.v1 import nodelink_pb2, relay_pb2, relay_pb2_grpc
from souverix.formatting import enum_field_name
from souverix.tasks import spawn
from souverix.transport.flow import build_resumption
from souverix.transport.fragments import FragmentError
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2

_log = logging.getLogger(__name__)

Request = relay_pb2.RelayLinkServiceConnectRequest
Response = relay_pb2.RelayLinkServiceConnectResponse

#: Maximum number of connected relays. Each may carry thousands of nodes.
MAX_RELAYS = 1_000

#: Maximum number of buffered batches that one relay may have in flight.
MAX_CONCURRENT_UPLOADS = 4

#: Retry delay for a relay that is rejected because of a controller-side problem.
BUSY_RETRY_S = 5.0


class RelayLinkService(relay_pb2_grpc.RelayLinkServiceServicer):
    """Serves relay streams while `run` is active."""

    def __init__(self, link_manager: LinkManager) -> None:
        self._link_manager = link_manager
        self._replica = link_manager.replica
        self._buffered_reports = BufferedReportsHandler(link_manager)
        #: There are few relays, so their heartbeat interval is not scaled with the node count.
        self._timing = replace(link_manager.links.timing, nodes=0)
        self._suspended_fragments = SuspendedFragments(MAX_MESSAGE_BYTES)
        #: The open streams, by relay ID.
        self.streams: dict[str, RelayStream] = {}

    async def run(self, journal: Journal) -> None:
        """Closes idle relay streams until the leadership term ends, and then closes all streams."""
        try:
            while True:
                await asyncio.sleep(self._timing.interval_s)
                now_s = time.monotonic()
                for stream in list(self.streams.values()):
                    if now_s - stream.heard_s > stream.allowed_silence_s(self._timing.node_silence_s):
                        stream.close(nodelink_pb2.LINK_END_UNSPECIFIED, "heartbeat timed out")
        finally:
            for stream in list(self.streams.values()):
                stream.close(nodelink_pb2.LINK_END_NOT_LEADER, NOT_LEADER_MESSAGE)

    def stop(self) -> None:
        """Closes all relay streams for process shutdown."""
        for stream in list(self.streams.values()):
            stream.close(nodelink_pb2.LINK_END_SHUTDOWN, "the controller is shutting down")

    async def Connect(  # noqa: N802 name defined by the gRPC service
        self, request_iterator: AsyncIterator[Request], context: Any
    ) -> AsyncGenerator[Response]:
        """Serves one relay's stream."""
        try:
            journal = await self._link_manager.require_journal()
            stream = self._open(await next_frame(request_iterator, "hello"), context.peer())
        except ConnectionRejected as rejection:
            body = build_goodbye(
                rejection.reason, str(rejection), rejection.retry_after_s, rejection.leader_address
            ).goodbye
            yield Response(goodbye=body)
            return
        reader_task = spawn(self._read(stream, journal, request_iterator), on_failure=None)
        _log.info("relay connected", extra={"relay": stream.relay})
        try:
            async for message in stream.frames():
                yield message
        finally:
            reader_task.cancel()
            if self.streams.get(stream.relay) is stream:
                del self.streams[stream.relay]
                self._suspended_fragments.suspend(stream.relay, stream.flow.reassembler)
            node_count = len(stream)
            await stream.stop()
            cause = stream.cause or "closed by the relay"
            _log.info("relay disconnected", extra={"relay": stream.relay, "nodes": node_count, "cause": cause})

    # Handshake.

    def _open(self, hello: relay_pb2.RelayHello, peer: str) -> RelayStream:
        now_s = time.monotonic()
        self._check_hello(hello)
        self._evict_previous_stream(hello, now_s)
        stream = self.streams[hello.relay] = RelayStream(self._link_manager, hello, peer, now_s)
        flow = stream.flow
        flow.reassembler = self._suspended_fragments.resume(hello.relay)
        flow.start(hello.resumption.held)
        welcome = relay_pb2.RelayWelcome(
            fence=self._link_manager.fence(0),
            heartbeat_interval=timedelta(seconds=self._timing.interval_s),
            silence_limit=timedelta(seconds=self._timing.leader_silence_s),
            max_nodes=MAX_NODES_PER_RELAY,
            resumption=build_resumption(flow.reassembler),
        )
        stream.respond(Response(welcome=welcome))
        return stream

    def _check_hello(self, hello: relay_pb2.RelayHello) -> None:
        """Rejects a relay that does not belong to this controller, or a node that is not a relay."""
        check_names(hello.relay, hello.source, hello.relay_version)
        check_client(Kind.RELAY, hello.relay, self._replica.config.controller.domain)
        placement = locate_served_node(self._replica.state, self._replica.config.controller.id, hello.relay)
        if placement is None:
            return
        spec = NODE_SPEC.read(self._replica.state, placement.domain, f"nodes/{hello.relay}")
        if spec is not None and spec.kind != node_pb2.NODE_KIND_RELAY:
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_PROTOCOL_ERROR,
                f"node {hello.relay} is registered as NODE_KIND_{enum_field_name(spec, 'kind') or 'UNSPECIFIED'}, "
                "not as a relay; configure the relay with its own node ID",
                REJECTED_RETRY_S,
            )

    def _evict_previous_stream(self, hello: relay_pb2.RelayHello, now_s: float) -> None:
        """Closes the relay's previous stream, if any.

        Raises:
            ConnectionRejected: If a different relay with the same ID is alive, or the relay limit is reached.
        """
        existing_stream = self.streams.get(hello.relay)
        if existing_stream is not None:
            silent_s = now_s - existing_stream.heard_s
            grace_s = existing_stream.allowed_silence_s(self._timing.node_silence_s)
            if existing_stream.source != hello.source and not existing_stream.is_closed and silent_s <= grace_s:
                raise ConnectionRejected(
                    nodelink_pb2.LINK_END_DUPLICATE,
                    f"another relay is already connected as {hello.relay} (last seen {silent_s:.1f} s "
                    "ago); give each relay a unique ID, or wait for the other connection to time out",
                    max(1.0, grace_s - silent_s),
                )
            existing_stream.close(nodelink_pb2.LINK_END_DUPLICATE, "the relay has reconnected")
            self._suspended_fragments.suspend(hello.relay, existing_stream.flow.reassembler)
        elif len(self.streams) >= MAX_RELAYS:
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNSPECIFIED,
                f"the controller has reached its limit of {len(self.streams)} connected relays",
                BUSY_RETRY_S,
            )

    # Established streams.

    async def _read(self, stream: RelayStream, journal: Journal, requests: AsyncIterator[Request]) -> None:
        """Reads the stream until it closes or fails, and records the reason."""
        try:
            async with asyncio.TaskGroup() as upload_tasks:
                with contextlib.suppress(StopAsyncIteration):
                    await self._read_frames(stream, journal, requests, upload_tasks)
            stream.mark_disconnected()
        except* (LinkProtocolError, FragmentError) as protocol_errors:
            cause = str(protocol_errors.exceptions[0])
            _log.warning("relay protocol error", extra={"relay": stream.relay, "error": cause})
            stream.close(nodelink_pb2.LINK_END_PROTOCOL_ERROR, cause, REJECTED_RETRY_S)
        except* Exception as errors:  # noqa: BLE001 one relay's failure must not affect others
            _log.exception("relay stream failed", extra={"relay": stream.relay}, exc_info=errors)
            message = "internal error on the relay stream; see the controller log for details"
            stream.close(nodelink_pb2.LINK_END_UNSPECIFIED, message, BUSY_RETRY_S)

    async def _read_frames(
        self, stream: RelayStream, journal: Journal, requests: AsyncIterator[Request], upload_tasks: asyncio.TaskGroup
    ) -> None:
        async for received in requests:
            if stream.is_closed:
                return
            now_s = time.monotonic()
            if (request := stream.receive(received, now_s)) is None:
                continue
            match request.WhichOneof("kind"):
                case "heartbeats":
                    stream.handle_heartbeats(request.heartbeats, now_s)
                case "requests":
                    await stream.handle_requests(request.requests)
                case "buffered_reports":
                    if stream.upload_count >= MAX_CONCURRENT_UPLOADS:
                        raise LinkProtocolError(
                            f"too many concurrent report batches from the relay (limit {MAX_CONCURRENT_UPLOADS})"
                        )
                    stream.upload_count += 1
                    upload_tasks.create_task(self._handle_buffered_reports(stream, journal, request.buffered_reports))
                case "goodbye":
                    return
                case "hello":
                    raise LinkProtocolError("unexpected hello frame: the handshake is already complete")
                case _:
                    raise LinkProtocolError("received an empty or unsupported frame from the relay")

    async def _handle_buffered_reports(
        self, stream: RelayStream, journal: Journal, buffered_reports: relay_pb2.BufferedReports
    ) -> None:
        try:
            ack = await self._buffered_reports.handle(stream.relay, stream.peer, journal, buffered_reports)
        finally:
            stream.upload_count -= 1
        stream.respond(Response(buffered_reports=ack))
