"""The relay's upstream stream: connects to the controller, maintains one session, and delivers stored batches.

`RelaySession` handles the frames. This module must never respond to a node itself.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio

from souverix.agent.v1 import nodelink_pb2, relay_pb2, relay_pb2_grpc
from souverix.dial.dialer import Dialer
from souverix.dial.routes import Route
from souverix.node.clock import Clock, wait_for_any
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.connection import channel_options
from souverix.node.link.dialled_call import DialledCall
from souverix.node.link.dialling import DialPlan
from souverix.node.link.leader_watch import LeaderWatch
from souverix.node.link.link import HANDSHAKE_TIMEOUT_S, MIN_STABLE_LINK_S, parse_goodbye
from souverix.node.logs import EventLog
from souverix.node.relay.session import MAX_MESSAGE_BYTES, RelaySession, RelaySessionBroken, new_flow
from souverix.node.version import AGENT_VERSION
from souverix.tasks import first_done
from souverix.transport.flow import build_resumption
from souverix.trust.channels import ClientTls

BATCH_DELAY_S = 0.02
"""Delay before sending, so that frames from many nodes share a message. It is short compared to a round trip."""

UPLOAD_TIMEOUT_S = 60.0
"""Timeout for a stored batch's acknowledgement, extended while fragments make progress. The next session retries."""

_OPTIONS = channel_options(MAX_MESSAGE_BYTES)


StreamEnd = tuple[str, float | None]
"""The reason why a stream closed, and the retry delay in seconds if the controller requested one."""


def _open_stream(channel: grpc.aio.Channel, requests: Iterator[Any] | None = None) -> Any:
    return relay_pb2_grpc.RelayLinkServiceStub(channel).Connect(requests)


@dataclass(eq=False)
class Upstream:
    """Keeps a stream to the controller open until stopped. Calls `on_session_change` when a session opens or closes."""

    relay: str
    source: str
    plan: DialPlan
    clock: Clock
    on_session_change: Callable[[], None]
    certificate: AgentCertificate | None = None

    def __post_init__(self) -> None:
        #: The current session and its channel, or None while disconnected.
        self.session: RelaySession | None = None
        self.channel: grpc.aio.Channel | None = None
        self._dialer = Dialer(_OPTIONS)
        self._now_s = self.clock.monotonic_s
        self._log = EventLog(self.relay)
        self._wake = asyncio.Event()
        self._capacity_available = asyncio.Event()
        self._flow = new_flow()
        self._was_linked = False
        self._pending_acks: dict[tuple[str, str], asyncio.Future[relay_pb2.BufferedReportsAck | None]] = {}

    async def wait_for_capacity(self) -> None:
        """Waits until the session can queue more frames or has closed."""
        while (session := self.session) is not None and not session.has_capacity:
            self._capacity_available.clear()
            await self._capacity_available.wait()

    async def send_buffered_reports(
        self, buffered_reports: relay_pb2.BufferedReports
    ) -> relay_pb2.BufferedReportsAck | None:
        """Sends a stored batch and returns the controller's acknowledgement, or None if none arrives.

        Only one batch per node and source may be in flight.
        """
        if (session := self.session) is None:
            return None
        key = (buffered_reports.node, buffered_reports.source)
        ack = self._pending_acks[key] = asyncio.Future()
        session.send_buffered_reports(buffered_reports)
        try:
            remaining_s = UPLOAD_TIMEOUT_S
            while remaining_s > 0 and not ack.done():
                await asyncio.wait({ack}, timeout=remaining_s)
                remaining_s = session.last_progress_s + UPLOAD_TIMEOUT_S - self._now_s()
            return ack.result() if ack.done() else None
        finally:
            self._pending_acks.pop(key, None)

    async def run(self, stop: asyncio.Event) -> None:
        """Connects and reconnects until `stop` is set, then sends a goodbye."""
        while not stop.is_set():
            next_dial = self.plan.next()
            await wait_for_any(stop, timeout_s=max(0.0, next_dial.not_before_s - self._now_s()))
            if stop.is_set():
                return
            start_s, self._was_linked = self._now_s(), False
            cause, retry_after_s = await self._run_stream(next_dial.addresses, stop)
            if self._was_linked:
                self._log.info("upstream_lost", controller=self.plan.address, cause=cause)
            elif not stop.is_set():
                self._log.info("upstream_dial_failed", controller=self.plan.address, cause=cause)
                if self.certificate is not None and retry_after_s is None:
                    self.certificate.is_connect_failing.set()
            now_s = self._now_s()
            was_stable = now_s - start_s >= MIN_STABLE_LINK_S
            self.plan.record_close(self.plan.address, now_s, steady=was_stable, retry_after_s=retry_after_s)

    async def _run_stream(self, addresses: Sequence[str], stop: asyncio.Event) -> StreamEnd:
        tls = self.certificate.controller_tls() if self.certificate else None
        self.plan.address = addresses[0]
        leader_watch = LeaderWatch(self._dialer, tls, _open_stream, self.plan.random_source)
        call = DialledCall(self.plan, self._dialer, self._dialer.open(addresses, tls), _open_stream, leader_watch)
        try:
            await first_done(call.wait_connected(), stop.wait())
            if call.connection is None:
                return "the relay is shutting down", None
            self.channel = call.connection.channel
            return await self._run_session(call, call.connection.route, stop, tls)
        except grpc.aio.AioRpcError as error:
            return f"{error.code().name} {error.details()}", None
        except RelaySessionBroken as error:
            return str(error), None
        except TimeoutError, asyncio.InvalidStateError:
            return "timed out waiting for the controller's welcome message", None
        finally:
            self.channel = None
            self._end_session()
            await call.close()
            if call.connection is not None:
                await call.connection.close()

    async def _run_session(self, call: Any, route: Route, stop: asyncio.Event, tls: ClientTls | None) -> StreamEnd:
        flow = self._flow = new_flow(self._flow)
        hello = relay_pb2.RelayHello(
            relay=self.relay,
            source=self.source,
            relay_version=AGENT_VERSION,
            resumption=build_resumption(flow.reassembler),
        )
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            await call.write(relay_pb2.RelayLinkServiceConnectRequest(hello=hello))
            sent_s = self._now_s()
            first_frame: Any = await first_done(call.read(), stop.wait())
        if stop.is_set():
            return "the relay is shutting down", None
        if first_frame is grpc.aio.EOF:
            return "the controller closed the stream", None
        if first_frame.HasField("goodbye"):
            return parse_goodbye(first_frame.goodbye)
        if not first_frame.HasField("welcome"):
            raise RelaySessionBroken("the first frame was not a welcome message")
        now_s = self._now_s()
        flow.path.record_round_trip(now_s - sent_s, now_s)
        session = RelaySession(first_frame.welcome, now_s, self._wake.set, flow)
        self.session, self._was_linked = session, True
        self._log.info("upstream_linked", controller=route.address)
        self.on_session_change()
        return await first_done(
            self._read(call, session), self._write(call, session, stop), self._wait_for_renewal(tls, route)
        )

    async def _wait_for_renewal(self, tls: ClientTls | None, route: Route) -> StreamEnd:
        """Waits until a renewed certificate has been accepted on a separate connection, which closes this stream."""
        if self.certificate is None or tls is None:
            await asyncio.Event().wait()
        else:
            await self.certificate.wait_for_renewal(tls, route)
        return "the certificate was renewed", 0.0

    async def _read(self, call: Any, session: RelaySession) -> StreamEnd:
        while (response := await call.read()) is not grpc.aio.EOF:
            now_s = self._now_s()
            if session.is_silent(now_s):
                return "timed out waiting for the controller", None
            if response.HasField("goodbye"):
                return parse_goodbye(response.goodbye)
            if (ack := session.receive(response, now_s)) is not None:
                pending = self._pending_acks.get((ack.node, ack.source))
                if pending is not None and not pending.done():
                    pending.set_result(ack)
            self._wake.set()
        return "the controller closed the stream", None

    async def _write(self, call: Any, session: RelaySession, stop: asyncio.Event) -> StreamEnd:
        while True:
            self._wake.clear()
            now_s = self._now_s()
            if session.is_silent(now_s):
                return "timed out waiting for the controller", None
            if stop.is_set():
                goodbye = nodelink_pb2.AgentGoodbye(reason="the relay is shutting down")
                await call.write(relay_pb2.RelayLinkServiceConnectRequest(goodbye=goodbye))
                await call.done_writing()
                return "the relay is shutting down", None
            for message in session.messages(now_s):
                await call.write(message)
            self._capacity_available.set()
            if not self._wake.is_set():
                wait_s = session.heartbeat_due_s(now_s) - self._now_s()
                await wait_for_any(self._wake, stop, timeout_s=max(0.0, wait_s))
            await asyncio.sleep(BATCH_DELAY_S)

    def _end_session(self) -> None:
        session, self.session = self.session, None
        if session is None:
            return
        session.end()
        self._capacity_available.set()
        if session.is_silent(self._now_s()):
            self._flow.path.record_timeout()
        for ack in self._pending_acks.values():
            if not ack.done():
                ack.set_result(None)
        self.on_session_change()
