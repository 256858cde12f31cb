"""The relay's server for agents, which connect to it like a controller but trust only frames authenticated by the
controller.

While the controller is reachable, the relay forwards each agent's stream. Otherwise it stores reports from known nodes
(store and forward). After reconnecting, it delivers a node's stored batch before forwarding that node's stream, unless
the node would have to wait too long.

Invariant: the relay never acknowledges a report. An agent keeps each report until the controller acknowledges it, so
losing the relay's store loses no data that the agent still has.
"""

import asyncio
import ssl
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import grpc
import grpc.aio

from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc, relay_pb2, renewal_pb2, renewal_pb2_grpc
from souverix.dial.status import STATUS_DETAILS_KEY
from souverix.join.listener import CALL_TIMEOUT_S
from souverix.node.clock import Clock, duration, wait_for_any
from souverix.node.errors import StateUnavailable
from souverix.node.link.certificates import AgentCertificate, caller_key_hash
from souverix.node.link.dialling import MAX_BACKOFF_S, MAX_SPREAD_S, DialPlan
from souverix.node.link.fences import is_same_fence
from souverix.node.link.link import HANDSHAKE_TIMEOUT_S
from souverix.node.logs import EventLog
from souverix.node.relay.session import AgentStream, RelaySession, RelaySessionFull, unwrap_frame
from souverix.node.relay.store import RelayStore, StoredBatch, StoredWelcome
from souverix.node.relay.upstream import Upstream
from souverix.tasks import first_done, spawn
from souverix.trust.agent_proofs import MAX_CUSTODY_REPORTS
from souverix.trust.certificates import certificate_identity, parse_pem
from souverix.v1 import access_pb2

UNAVAILABLE_RETRY_S = 1.0
"""Retry delay for an agent that cannot be served right now. The upstream stream usually recovers within seconds."""

OUTAGE_DELAY_FRACTION = 0.2
"""Agent retry delay as a fraction of the outage so far, capped at the relay's own maximum backoff."""

MAX_REDIALS_PER_S = 200
"""Target reconnect rate for agents that were rejected during an outage. Each reconnect costs a TLS handshake."""

REJECTED_RETRY_S = 30.0
"""Retry delay for an agent whose certificate was rejected, which an operator must fix first."""

FLUSH_INTERVAL_S = 0.1
"""Interval for flushing received batches, so that reports from many nodes share one disk write."""

MAX_UNWRITTEN_BATCHES = 1024
"""Maximum number of unflushed batches, each at most 128 KiB plus one report. Further batches wait for a flush."""

MAX_SEQUENCE = 2**62
"""Maximum report sequence number to store. No real agent reaches it, and it fits a signed 64-bit column."""

MAX_CONCURRENT_UPLOADS = 4
"""Protocol limit on the number of stored batches offered to the controller concurrently."""

UPLOAD_WAIT_S = 3.0
"""How long a node waits for its stored batch to be delivered before it sends the same reports itself.

On a high-latency link, delivering all of a site's batches takes many round trips.
"""

MAX_CONCURRENT_RENEWALS = 16
"""Maximum number of certificate renewals forwarded concurrently. Rejected agents retry."""

Request = nodelink_pb2.ConnectRequest
Response = nodelink_pb2.ConnectResponse


class RelayServer(nodelink_pb2_grpc.NodeLinkServiceServicer):
    """Serves NodeLinkService to a relay's agents, and owns the upstream stream to the controller."""

    def __init__(
        self, relay: str, plan: DialPlan, store: RelayStore, clock: Clock, certificate: AgentCertificate | None
    ) -> None:
        self.upstream = Upstream(relay, store.source, plan, clock, self._on_session_change, certificate)
        self._certificate = certificate
        self._store = store
        self._clock = clock
        self._log = EventLog(relay)
        self._welcomes: dict[str, StoredWelcome] = {}
        self._unwritten_batches: list[StoredBatch] = []
        self._batches_written = asyncio.Event()
        #: Set when the controller reconnects, so that agents in store-and-forward mode redial.
        self._reconnected = asyncio.Event()
        #: Nodes that must wait until their stored reports have been offered to the controller.
        self._blocked_nodes: dict[str, asyncio.Event] = {}
        #: The (node, source) keys of stored batches that are queued for delivery, and of batches whose node stopped
        #: waiting and is sending the reports itself.
        self._queued_batches: set[tuple[str, str]] = set()
        self._skipped_batches: set[tuple[str, str]] = set()
        self._forward_task: asyncio.Task[None] | None = None
        #: When the upstream session last opened or closed, and the latest reconnect time assigned to an agent.
        self._changed_s = self._last_retry_slot_s = clock.monotonic_s()

    async def run(self) -> None:
        """Periodically flushes received batches until cancelled."""
        while True:
            await asyncio.sleep(FLUSH_INTERVAL_S)
            self.flush()

    async def Connect(  # noqa: N802 gRPC method name
        self, request_iterator: AsyncIterator[Request], context: Any
    ) -> AsyncGenerator[Response]:
        """Serves one agent's stream."""
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                first_frame = await anext(request_iterator)
                node = first_frame.hello.node
                problem = self._certificate and self._certificate.check_agent(context, node)
                if problem:
                    self._log.warning("agent_rejected", agent=node, cause=problem)
                    reason = nodelink_pb2.LINK_END_IDENTITY
                    yield _build_goodbye(problem, REJECTED_RETRY_S, reason)
                    return
                await self._wait_for_stored_batch(node, first_frame.hello.source)
        except TimeoutError, StopAsyncIteration:
            yield _build_goodbye("the handshake timed out")
            return
        if not first_frame.HasField("hello"):
            yield _build_goodbye("the first frame must be a handshake")
            return
        session = self.upstream.session
        frames = self._store_reports(first_frame.hello, request_iterator, context)
        if session is not None:
            frames = self._proxy(session, first_frame, request_iterator)
        async for frame in frames:
            yield frame

    # Forwarding to the controller.

    async def _proxy(
        self, session: RelaySession, hello: Request, requests: AsyncIterator[Request]
    ) -> AsyncGenerator[Response]:
        """Forwards an agent's requests to the controller and yields the controller's responses."""
        stream = AgentStream()
        try:
            index = session.open(stream, hello)
        except RelaySessionFull as error:
            yield _build_goodbye(str(error))
            return
        forward_task = spawn(self._forward(session, index, stream, requests), on_failure=lambda _: stream.close())
        is_welcomed, key = False, (hello.hello.node, hello.hello.source)
        try:
            async for frame in stream.frames():
                if not is_welcomed and (content := unwrap_frame(frame)).HasField("welcome"):
                    is_welcomed = True
                    self._welcomes[hello.hello.node] = StoredWelcome(hello.hello.source, content)
                if key in self._skipped_batches:
                    self._drop_if_acknowledged(key, unwrap_frame(frame))
                yield frame
        finally:
            forward_task.cancel()
            if session.has_stream(index, stream):
                session.close(index)

    async def _forward(
        self, session: RelaySession, index: int, stream: AgentStream, requests: AsyncIterator[Request]
    ) -> None:
        async for request in requests:
            if not request.HasField("heartbeat") or request.heartbeat.nonce:
                await self.upstream.wait_for_capacity()
            if not session.has_stream(index, stream):
                return
            session.send(index, request)
        if session.has_stream(index, stream):
            session.close(index)

    # Store and forward, while the controller is unreachable.

    async def _store_reports(
        self, hello: nodelink_pb2.AgentHello, requests: AsyncIterator[Request], context: Any
    ) -> AsyncGenerator[Response]:
        """Stores an agent's reports. No acknowledgement is sent, so the agent disconnects at its idle timeout."""
        reconnect_event = self._reconnected
        if not self._can_buffer_reports(hello):
            yield _build_goodbye(
                "the relay is not connected to its controller and cannot store reports for this node",
                self._next_retry_delay_s(),
            )
            return
        self._log.info("store_and_forward_started", agent=hello.node, backlog=hello.backlog_reports)
        yield Response(custody_offer={})
        key_hash = caller_key_hash(context) if self._certificate else b""
        await first_done(self._receive_batches(hello, requests, key_hash), reconnect_event.wait())
        full_message = "the relay cannot store more reports for this node"
        yield _build_goodbye(
            "the relay has reconnected to its controller" if reconnect_event.is_set() else full_message, retry_after_s=0
        )

    def _next_retry_delay_s(self) -> float:
        """Returns the next agent's retry delay, which grows with the outage duration and the number of waiting
        agents.
        """
        now_s = self._clock.monotonic_s()
        retry_slot_s = max(self._last_retry_slot_s, now_s) + 1 / MAX_REDIALS_PER_S
        self._last_retry_slot_s = min(retry_slot_s, now_s + MAX_SPREAD_S)
        outage_delay_s = min(OUTAGE_DELAY_FRACTION * (now_s - self._changed_s), MAX_BACKOFF_S)
        return max(UNAVAILABLE_RETRY_S, outage_delay_s, self._last_retry_slot_s - now_s)

    def _can_buffer_reports(self, hello: nodelink_pb2.AgentHello) -> bool:
        """Returns whether the relay can buffer this agent's reports while the controller is unreachable.

        The agent's source ID and fencing token must match its last successful handshake through this relay.
        """
        try:
            welcome = self._welcomes.get(hello.node) or self._store.get_welcome(hello.node)
        except StateUnavailable:
            return False
        if welcome is None or self._store.is_full or not 0 < hello.oldest_report < MAX_SEQUENCE:
            return False
        return welcome.source == hello.source and is_same_fence(welcome.frame.fence, hello.highest_fence)

    async def _receive_batches(
        self, hello: nodelink_pb2.AgentHello, requests: AsyncIterator[Request], key_hash: bytes
    ) -> None:
        """Queues an agent's signed report batches for storage, until the stream ends or the store is full."""
        async for request in requests:
            batch = request.replay_chunk
            batch.tls_key_hash = key_hash
            is_expected = batch.first_sequence == hello.oldest_report and batch.signature
            if not is_expected or len(batch.reports) > MAX_CUSTODY_REPORTS:
                continue
            if self._store.is_full:
                return
            while len(self._unwritten_batches) >= MAX_UNWRITTEN_BATCHES:
                self._batches_written.clear()
                await self._batches_written.wait()
            self._unwritten_batches.append(StoredBatch(hello.node, hello.source, self._clock.wall_us(), batch))

    def flush(self) -> None:
        """Writes pending report batches and handshake records to disk.

        If the write fails, the data is dropped. No reports are lost, because agents keep them until they are
        acknowledged.
        """
        batches, self._unwritten_batches = self._unwritten_batches, []
        welcomes, self._welcomes = self._welcomes, {}
        self._batches_written.set()
        try:
            if batches:
                self._store.store_batches(batches)
            if welcomes:
                self._store.store_welcomes(welcomes.items())
        except StateUnavailable as error:
            self._log.error("batch_write_failed", batches=len(batches), cause=error)

    # Delivery of stored batches after reconnecting.

    def _on_session_change(self) -> None:
        """Handles the opening or closing of the upstream session."""
        self._changed_s = self._clock.monotonic_s()
        if self._forward_task is not None:
            self._forward_task.cancel()
            self._forward_task = None
        for node in list(self._blocked_nodes):
            self._blocked_nodes.pop(node).set()
        if self.upstream.session is None:
            return
        self.flush()
        try:
            self._store.expire(self._clock.wall_us())
            batch_keys = self._store.get_stored_batches()
        except StateUnavailable as error:
            self._log.error("stored_batch_unreadable", cause=error)
            return
        self._blocked_nodes = {node: asyncio.Event() for node, _ in batch_keys}
        self._queued_batches, self._skipped_batches = set(batch_keys), set()
        self._forward_task = spawn(self._forward_stored_batches(batch_keys), on_failure=None)
        self._reconnected.set()
        self._reconnected = asyncio.Event()

    async def _wait_for_stored_batch(self, node: str, source: str) -> None:
        """Waits until a node's stored batch has been offered to the controller, or skipped."""
        while (offered := self._blocked_nodes.get(node)) is not None:
            await wait_for_any(offered, timeout_s=UPLOAD_WAIT_S)
            if node in self._blocked_nodes and (node, source) in self._queued_batches:
                self._queued_batches.remove((node, source))
                self._skipped_batches.add((node, source))
                self._blocked_nodes.pop(node).set()

    def _drop_if_acknowledged(self, key: tuple[str, str], frame: Response) -> None:
        """Deletes a buffered batch once the controller has acknowledged receiving the same reports from the node
        itself.
        """
        sequence = min(frame.report_ack.sequence or frame.welcome.reports_acknowledged, MAX_SEQUENCE)
        if sequence:
            with suppress(StateUnavailable):  # The batch is retried in the next session.
                self._store.acknowledge(*key, sequence)
                if self._store.get_batch(*key) is None:
                    self._skipped_batches.discard(key)

    async def _forward_stored_batches(self, batch_keys: list[tuple[str, str]]) -> None:
        slots, blocked_nodes = asyncio.Semaphore(MAX_CONCURRENT_UPLOADS), self._blocked_nodes

        async def forward(node: str, source: str) -> None:
            try:
                async with slots:
                    if (node, source) in self._queued_batches:
                        self._queued_batches.remove((node, source))
                        await self._forward_stored_batch(node, source)
            except StateUnavailable as error:
                self._log.error("stored_batch_unreadable", agent=node, cause=error)
            finally:
                if node in blocked_nodes:
                    blocked_nodes.pop(node).set()

        await asyncio.gather(*(forward(node, source) for node, source in batch_keys))

    async def _forward_stored_batch(self, node: str, source: str) -> None:
        """Offers a node's stored batch to the controller. A batch that is not accepted is kept for the next session."""
        batch = self._store.get_batch(node, source)
        if batch is None:
            return
        ack = await self.upstream.send_buffered_reports(
            relay_pb2.BufferedReports(node=node, source=source, batch=batch)
        )
        if ack is None:
            return
        self._store.acknowledge(node, source, ack.sequence)
        if ack.problem:
            self._log.warning("stored_batch_rejected", agent=node, cause=ack.problem)
        else:
            self._log.info("stored_batch_forwarded", agent=node, reports=len(batch.reports), up_to=ack.sequence)


class RelayRenewal(renewal_pb2_grpc.RenewalServiceServicer):
    """Forwards certificate renewals to the controller for agents that can reach only the relay.

    The relay never sees a private key. The agent signs the request, and the issued certificate is useless without the
    agent's key.
    """

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._in_flight = 0

    async def RenewCertificate(  # noqa: N802 gRPC method name
        self, request: renewal_pb2.RenewCertificateRequest, context: Any
    ) -> renewal_pb2.RenewCertificateResponse:
        """Forwards an agent's renewal request and returns the controller's response."""
        client_certificates = context.auth_context().get("x509_pem_cert")
        if not client_certificates or ssl.PEM_cert_to_DER_cert(client_certificates[0].decode()) != request.certificate:
            await context.abort(
                grpc.StatusCode.PERMISSION_DENIED, "an agent may renew only the certificate that it connected with"
            )
        channel = self._upstream.channel
        if channel is None or self._in_flight >= MAX_CONCURRENT_RENEWALS:
            await context.abort(
                grpc.StatusCode.UNAVAILABLE,
                "the relay cannot forward the renewal because the controller is unreachable or too "
                "many renewals are in progress; retry later",
            )
        self._in_flight += 1
        try:
            stub = renewal_pb2_grpc.RenewalServiceStub(channel)
            response: renewal_pb2.RenewCertificateResponse = await stub.RenewCertificate(
                request, timeout=CALL_TIMEOUT_S
            )
        except grpc.aio.AioRpcError as error:
            details = (pair for pair in error.trailing_metadata() or () if pair[0] == STATUS_DETAILS_KEY)
            context.set_trailing_metadata(tuple(details))
            await context.abort(error.code(), error.details() or "")
            raise
        finally:
            self._in_flight -= 1
        return response


def _build_goodbye(
    message: str,
    retry_after_s: float = UNAVAILABLE_RETRY_S,
    reason: nodelink_pb2.LinkEnd = nodelink_pb2.LINK_END_UNSPECIFIED,
) -> Response:
    retry_after = duration(retry_after_s) if retry_after_s else None
    goodbye = nodelink_pb2.LinkGoodbye(reason=reason, message=message, retry_after=retry_after)
    return Response(goodbye=goodbye)


def build_who_am_i_handler(upstream: Upstream, certificate: AgentCertificate | None) -> grpc.GenericRpcHandler:
    """Returns the handler for WhoAmI, the only AccessService method that a relay implements."""

    async def who_am_i(_: bytes, context: Any) -> access_pb2.WhoAmIResponse:
        response = access_pb2.WhoAmIResponse(clock=datetime.now(UTC))
        if certificate is not None:
            if problem := certificate.check_agent(context):
                await context.abort(grpc.StatusCode.UNAUTHENTICATED, problem)
            leaf = parse_pem(context.auth_context()["x509_pem_cert"][0])[0]
            response.principal = certificate_identity(leaf).principal
        if upstream.session is None:
            response.link.rejection = (
                f"relay {upstream.relay} is not connected to its controller; run `souverix-node "
                "doctor` on the relay's host"
            )
        return response

    handler: Any = grpc.unary_unary_rpc_method_handler(
        who_am_i, response_serializer=access_pb2.WhoAmIResponse.SerializeToString
    )
    return grpc.method_handlers_generic_handler("souverix.v1.AccessService", {"WhoAmI": handler})
