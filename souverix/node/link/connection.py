"""Drives a node's link state machine over gRPC, and owns the channel, stream and tasks.

The state machine decides what to do, and the agent executes its effects. Only one stream is open at a time: the old
stream is cancelled before the next is opened.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Any, Protocol

import grpc
import grpc.aio

from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc
from souverix.dial.contacts import ContactDialer
from souverix.dial.dialer import Connection as Connected
from souverix.dial.dialer import Dialer, Unreachable
from souverix.node.clock import Clock, wait_for_any
from souverix.node.errors import NotAuthentic, ReplayRejected, SequenceReset, StateUnavailable
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.dialled_call import DialledCall
from souverix.node.link.dialling import DialPlan
from souverix.node.link.effects import CERTIFICATE_RENEWED, Dial, Effect, Send, SendGoodbye, SendHeartbeat, SendResult
from souverix.node.link.leader_watch import LeaderWatch
from souverix.node.link.link import MAX_MESSAGE_BYTES, Link
from souverix.node.link.link_states import ESTABLISHED_STATES, LinkState, LinkTrigger
from souverix.tasks import restart_on_failure, spawn
from souverix.tpm.errors import TpmError
from souverix.transport.flow import SLACK_BYTES
from souverix.trust.channels import ClientTls

if TYPE_CHECKING:
    from souverix.tpm.keys import NodeKeys


def channel_options(max_message_bytes: int) -> tuple[tuple[str, int], ...]:
    """Returns the gRPC channel options for agents and relays."""
    return ("grpc.max_receive_message_length", max_message_bytes), ("grpc.max_send_message_length", max_message_bytes)


CHANNEL_OPTIONS = channel_options(MAX_MESSAGE_BYTES)


class LinkCall(Protocol):
    """A stream to a controller, with the interface of a gRPC bidirectional call."""

    async def read(self) -> Any:
        """Returns the next frame or grpc.aio.EOF. Raises grpc.aio.AioRpcError if the stream failed."""
        ...

    async def write(self, request: nodelink_pb2.ConnectRequest) -> None:
        """Sends a frame. Raises grpc.aio.AioRpcError or asyncio.InvalidStateError if the stream is closed."""
        ...

    async def done_writing(self) -> None:
        """Closes the sending side of the stream."""
        ...

    def cancel(self) -> Any:
        """Cancels the stream."""
        ...


Dialler = Callable[[DialPlan], AbstractAsyncContextManager[LinkCall]]
"""Opens a stream to one of the addresses that the dial plan currently allows."""


def new_dialler(certificate: AgentCertificate | None) -> Dialler:
    """Returns a dialler that opens each stream on a new mTLS connection, or in plaintext if there is no certificate.

    A stream is cancelled as soon as the server has accepted a renewed certificate on a separate connection.
    """
    has_failed = False

    @cache
    def get_dialer(plan: DialPlan) -> Dialer:
        if plan.is_opportunistic:
            return ContactDialer(lambda: plan.heartbeat_s, CHANNEL_OPTIONS)
        return Dialer(CHANNEL_OPTIONS)

    async def connect(plan: DialPlan, addresses: Sequence[str], tls: ClientTls | None) -> Connected:
        nonlocal has_failed
        if has_failed and tls and tls.tpm_keys:
            # gRPC leaks memory for every channel that uses a TPM key, and retries during an outage would create
            # thousands. These checks create no channel. An opportunistic dialer creates none until a server responds.
            if not plan.is_opportunistic:
                async with Dialer() as plain_dialer:
                    await plain_dialer.fetch_certificate(addresses, tls.server_name)
            await _check_tpm(tls.tpm_keys)
        has_failed = True
        connection = await get_dialer(plan).open(addresses, tls)
        has_failed = False
        return connection

    @asynccontextmanager
    async def dial(plan: DialPlan) -> AsyncIterator[LinkCall]:
        dialer = get_dialer(plan)
        tls = certificate.agent_tls() if certificate else None
        leader_watch = LeaderWatch(dialer, tls, open_stream, plan.random_source)
        call = DialledCall(plan, dialer, connect(plan, plan.next().addresses, tls), open_stream, leader_watch)

        async def cancel_on_renewal() -> None:
            if certificate and tls:
                try:
                    connection = await call.wait_connected()
                except Exception:  # noqa: BLE001 the stream's reader gets the same error
                    return
                await certificate.wait_for_renewal(tls, connection.route)
                call.cancel()

        renewal_watch = spawn(restart_on_failure(cancel_on_renewal), on_failure=None)
        try:
            yield call
        finally:
            renewal_watch.cancel()
            await asyncio.gather(renewal_watch, call.close(), return_exceptions=True)
            if call.connection is not None:
                await call.connection.close()

    return dial


async def _check_tpm(keys: NodeKeys) -> None:
    """Raises `Unreachable` unless the TPM keys work."""
    try:
        await keys.tpm.run(keys.check)
    except TpmError as error:
        raise Unreachable({"node key": str(error)}, timed_out=False) from error


def open_stream(channel: grpc.aio.Channel, requests: Iterator[nodelink_pb2.ConnectRequest] | None = None) -> LinkCall:
    """Opens a node's stream on a channel. If `requests` is given, the stream sends only those."""
    call: LinkCall = nodelink_pb2_grpc.NodeLinkServiceStub(channel).Connect(requests)
    return call


@dataclass(eq=False)
class LinkConnection:
    """Keeps a node connected to its controller until it is stopped.

    Attributes:
        link: The link state machine.
        apply: Executes a link effect. May raise StateUnavailable, SequenceReset or ReplayRejected.
        build_frame: Returns the frame for a send permission, or None if there is nothing to send. May raise
            StateUnavailable.
        sign_frame: Signs an outgoing frame if the link requires it.
        open_frame: Verifies an incoming frame and returns its trusted content. May raise NotAuthentic.
        clock: The time source.
        dial: Opens a new stream.
        on_rejected: Called when the controller rejects the node's identity.
    """

    link: Link
    apply: Callable[[Effect], None]
    build_frame: Callable[[Send], Awaitable[nodelink_pb2.ConnectRequest | None]]
    sign_frame: Callable[[nodelink_pb2.ConnectRequest], nodelink_pb2.ConnectRequest]
    open_frame: Callable[[nodelink_pb2.ConnectResponse], nodelink_pb2.ConnectResponse]
    clock: Clock
    dial: Callable[[], AbstractAsyncContextManager[LinkCall]]
    on_rejected: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        self._now_s = self.clock.monotonic_s
        self._writer_wakeup = asyncio.Event()
        self._state_changed = asyncio.Event()

    def wake_writer(self) -> None:
        """Wakes the writer task because a report or result is ready."""
        self._writer_wakeup.set()

    def close_scheduled(self, pause_s: float) -> None:
        """Closes a scheduled connection and reconnects after `pause_s` seconds."""
        self._apply_all(self.link.close_scheduled(pause_s, self._now_s()))
        self._state_changed.set()

    async def run(self, stop: asyncio.Event) -> None:
        """Connects and reconnects until `stop` is set, then sends a goodbye."""
        stop_task = spawn(restart_on_failure(lambda: self._stop_when(stop)), on_failure=None)
        try:
            while self.link.state is not LinkState.STOPPED:
                for effect in self.link.tick(self._now_s()):
                    self.apply(effect)
                    if isinstance(effect, Dial):
                        await self._run_stream()
                await self._wait_for_change()
        finally:
            stop_task.cancel()

    async def _stop_when(self, stop: asyncio.Event) -> None:
        await stop.wait()
        self.link.stop(self._now_s())
        self._writer_wakeup.set()
        self._state_changed.set()

    async def _run_stream(self) -> None:
        async with self.dial() as call:
            read_task = asyncio.create_task(self._read(call))
            write_task = spawn(self._write(call), on_failure=lambda _: watch_task.cancel())
            watch_task = asyncio.create_task(self._watch())
            try:
                await asyncio.wait({read_task, watch_task}, return_when=asyncio.FIRST_COMPLETED)
                # The dialler cancelled the call after a certificate renewal.
                if read_task.cancelled():
                    self._apply_all(self.link.redial(CERTIFICATE_RENEWED, self._now_s()))
                if self.link.state is LinkState.STOPPED:
                    await asyncio.wait({read_task}, timeout=self.link.closing_timeout_s)
            finally:
                call.cancel()
                for task in (read_task, write_task, watch_task):
                    task.cancel()
                results = await asyncio.gather(read_task, write_task, watch_task, return_exceptions=True)
        for result in results:
            if isinstance(result, Exception):
                raise result

    async def _read(self, call: LinkCall) -> None:
        """Passes incoming frames to the link until either side closes the stream."""
        detail = "the controller closed the stream"
        try:
            while (frame := await call.read()) is not grpc.aio.EOF:
                if frame.goodbye.reason == nodelink_pb2.LINK_END_IDENTITY:
                    self.on_rejected()
                self._apply_all(self.link.receive(self.open_frame(frame), self._now_s()))
                self._writer_wakeup.set()
                self._state_changed.set()
                if self.link.state is LinkState.DISCONNECTED:
                    return
        except NotAuthentic as error:
            self._close_stream(LinkTrigger.NOT_AUTHENTIC, str(error))
        except grpc.aio.AioRpcError as error:
            detail = f"{error.code().name} {error.details()}"
            if error.code() is grpc.StatusCode.UNAUTHENTICATED:
                self.on_rejected()
        self._close_stream(LinkTrigger.STREAM_ENDED, detail)

    async def _write(self, call: LinkCall) -> None:
        """Sends the frames that the link permits until the stream closes. Stream errors are reported by `_read`."""
        try:
            while self.link.state not in (LinkState.DISCONNECTED, LinkState.STOPPED):
                self._writer_wakeup.clear()
                frame = await self._next_frame()
                if frame is None:
                    await self._wait_until(self._writer_wakeup, self.link.heartbeat_due_s())
                    continue
                await call.write(self.sign_frame(frame))
                if frame.HasField("goodbye"):
                    self.link.record_sent(SendGoodbye(), self._now_s())
                    await call.done_writing()
                    self._state_changed.set()
        except grpc.aio.AioRpcError, asyncio.InvalidStateError:
            return

    async def _watch(self) -> None:
        """Calls `Link.tick` so that the link detects timeouts. Returns when the link has closed the stream."""
        while self.link.state not in (LinkState.DISCONNECTED, LinkState.STOPPED):
            self._apply_all(self.link.tick(self._now_s()))
            await self._wait_for_change()

    async def _next_frame(self) -> nodelink_pb2.ConnectRequest | None:
        """Returns the highest-priority frame to send, or None.

        The frame is recorded as sent before it is written, because the reply may arrive immediately.
        """
        now_s, flow = self._now_s(), self.link.flow
        if self.link.state in ESTABLISHED_STATES and (frame := flow.next_frame(now_s)) is not None:
            return frame
        try:
            for send in self.link.sendable(now_s):
                frame = await self.build_frame(send)  # Suspends only while a TPM signs a proof.
                now_s = self._now_s()
                if frame is None:
                    self.link.drop(send)
                    continue
                skips_queue = isinstance(send, SendResult) and flow.is_sending
                if skips_queue and frame.ByteSize() > SLACK_BYTES:
                    return None
                if not isinstance(send, SendGoodbye):
                    chunk = frame.replay_chunk
                    last_sequence = frame.report.sequence or chunk.first_sequence + len(chunk.reports) - 1
                    is_replay_end = bool(chunk.signature)
                    self.link.record_sent(send, now_s, last_sequence, is_end=is_replay_end)
                is_urgent = skips_queue or isinstance(send, SendHeartbeat | SendGoodbye)
                return frame if is_urgent else flow.send(frame, now_s)
        except StateUnavailable as error:
            self._close_stream(LinkTrigger.LOCAL_ERROR, str(error))
        return None

    def _apply_all(self, effects: list[Effect]) -> None:
        try:
            for effect in effects:
                self.apply(effect)
        except StateUnavailable as error:
            self._close_stream(LinkTrigger.LOCAL_ERROR, str(error))
        except (SequenceReset, ReplayRejected) as error:
            self._close_stream(LinkTrigger.PROTOCOL_ERROR, str(error))

    def _close_stream(self, trigger: LinkTrigger, detail: str) -> None:
        for effect in self.link.close_stream(trigger, detail, self._now_s()):
            self.apply(effect)
        self._state_changed.set()

    async def _wait_for_change(self) -> None:
        """Waits until the link's next deadline or a possible state change."""
        self._state_changed.clear()
        if self.link.state is not LinkState.STOPPED:
            await self._wait_until(self._state_changed, self.link.deadline_s())

    async def _wait_until(self, event: asyncio.Event, deadline_s: float) -> None:
        remaining_s = max(deadline_s - self._now_s(), 0.0)
        await wait_for_any(event, timeout_s=None if remaining_s == float("inf") else remaining_s)
