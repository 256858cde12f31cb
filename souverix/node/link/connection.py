"""Drives one node's link over gRPC: channel, stream and tasks.

The link decides what to do, and the agent does it. There is one stream at a time: the old one is cancelled
before the next is dialled.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import grpc
import grpc.aio

from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc
from souverix.dial.dialer import Connection as Connected
from souverix.dial.dialer import Dialer, Unreachable
from souverix.node.clock import Clock, wait_for_any
from souverix.node.errors import NotAuthentic, ReplayRefused, SequenceReset, StateUnavailable
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.dialled_call import DialledCall
from souverix.node.link.dialling import DialPlan
from souverix.node.link.effects import (
    CERTIFICATE_RENEWED,
    Dial,
    Effect,
    Send,
    SendGoodbye,
    SendHeartbeat,
    SendResult,
)
from souverix.node.link.link import MAX_MESSAGE_BYTES, Link
from souverix.node.link.link_states import ESTABLISHED, LinkState, Trigger
from souverix.tasks import restart_on_failure, spawn
from souverix.tpm.errors import TpmError
from souverix.transport.flow import SLACK_BYTES
from souverix.trust.channels import ClientTls

if TYPE_CHECKING:
    from souverix.tpm.keys import NodeKeys


def channel_options(max_message_bytes: int) -> tuple[tuple[str, int], ...]:
    """The options of all channels of agents and relays."""
    return (
        ("grpc.max_receive_message_length", max_message_bytes),
        ("grpc.max_send_message_length", max_message_bytes),
    )


CHANNEL_OPTIONS = channel_options(MAX_MESSAGE_BYTES)


class Call(Protocol):
    """A stream to a controller, with the interface of gRPC's client."""

    async def read(self) -> Any:
        """The next frame, or grpc.aio.EOF. Raises grpc.aio.AioRpcError if the stream broke."""
        ...

    async def write(self, request: nodelink_pb2.ConnectRequest) -> None:
        """Send a frame. Raises grpc.aio.AioRpcError or asyncio.InvalidStateError if the stream has ended."""
        ...

    async def done_writing(self) -> None:
        """Close our side of the stream."""
        ...

    def cancel(self) -> Any:
        """Cancel the stream."""
        ...


Dialler = Callable[[DialPlan], AbstractAsyncContextManager[Call]]
"""Opens a stream to one of the addresses that a plan allows now."""


def new_dialler(certificate: AgentCertificate | None) -> Dialler:
    """Opens each stream on its own connection, by mutual TLS; without a certificate in clear, on this machine only.

    A stream is cancelled once a renewed certificate has been accepted on another connection.
    """
    dialer = Dialer(CHANNEL_OPTIONS)
    has_failed = False

    async def connect(addresses: Sequence[str], tls: ClientTls | None) -> Connected:
        nonlocal has_failed
        if has_failed and tls and tls.tpm_keys:
            await _check_both_ends(tls.tpm_keys, addresses)
        has_failed = True
        connection = await dialer.open(addresses, tls)
        has_failed = False
        return connection

    @asynccontextmanager
    async def dial(plan: DialPlan) -> AsyncIterator[Call]:
        tls = certificate.agent_tls() if certificate else None
        call = DialledCall(plan, dialer, connect(plan.next().addresses, tls), open_stream)

        async def cancel_on_renewal() -> None:
            if certificate and tls:
                try:
                    connection = await call.opened()
                except Exception:  # noqa: BLE001 the stream's reader gets the same error
                    return
                await certificate.renewed(tls, connection.route)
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


async def _check_both_ends(keys: NodeKeys, addresses: Sequence[str]) -> None:
    """Raises `Unreachable` unless a listener answers and the TPM has the keys.

    It needs no channel. An outage would make thousands, and gRPC loses memory with each that has a key in a TPM.
    """
    async with Dialer() as dialer:
        await dialer.certificate(addresses)
    try:
        await keys.tpm.run(keys.check)
    except TpmError as error:
        raise Unreachable({"this node's key": str(error)}, timed_out=False) from error


def open_stream(channel: grpc.aio.Channel) -> Call:
    """Opens a node's stream on a channel."""
    call: Call = nodelink_pb2_grpc.NodeLinkServiceStub(channel).Connect()
    return call


@dataclass(eq=False)
class Connection:
    """One node's connection to its controller, kept open until it is told to stop.

    `apply` carries out an effect of the link; it raises StateUnavailable, SequenceReset, ReplayRefused. `fetch`
    returns the frame for a permission, or None if there is nothing to send; it raises StateUnavailable. `signed` signs
    a frame if the link requires it. `opened` returns what an incoming frame may tell the node; it raises NotAuthentic.
    `refused` is called if the controller does not accept the node's identity.
    """

    link: Link
    apply: Callable[[Effect], None]
    fetch: Callable[[Send], Awaitable[nodelink_pb2.ConnectRequest | None]]
    signed: Callable[[nodelink_pb2.ConnectRequest], nodelink_pb2.ConnectRequest]
    opened: Callable[[nodelink_pb2.ConnectResponse], nodelink_pb2.ConnectResponse]
    clock: Clock
    dial: Callable[[], AbstractAsyncContextManager[Call]]
    refused: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        self._now_s = self.clock.monotonic_s
        self._to_send = asyncio.Event()
        self._state_changed = asyncio.Event()

    def wake_writer(self) -> None:
        """Wake the writer: a report or a result is ready."""
        self._to_send.set()

    def end_visit(self, pause_s: float) -> None:
        """Close the stream, and dial again after a pause."""
        self._apply_all(self.link.end_visit(pause_s, self._now_s()))
        self._state_changed.set()

    async def run(self, stop: asyncio.Event) -> None:
        """Dial again and again until `stop` is set; then say goodbye."""
        stopper = spawn(restart_on_failure(lambda: self._stop_when(stop)), on_failure=None)
        try:
            while self.link.state is not LinkState.STOPPED:
                for effect in self.link.tick(self._now_s()):
                    self.apply(effect)
                    if isinstance(effect, Dial):
                        await self._stream()
                await self._wait_for_change()
        finally:
            stopper.cancel()

    async def _stop_when(self, stop: asyncio.Event) -> None:
        await stop.wait()
        self.link.stop(self._now_s())
        self._to_send.set()
        self._state_changed.set()

    async def _stream(self) -> None:
        async with self.dial() as call:
            reader = asyncio.create_task(self._read(call))
            writer = spawn(self._write(call), on_failure=lambda _: watcher.cancel())
            watcher = asyncio.create_task(self._watch())
            try:
                await asyncio.wait({reader, watcher}, return_when=asyncio.FIRST_COMPLETED)
                if reader.cancelled():  # So a read ends if the dialler has cancelled the call.
                    self._apply_all(self.link.redial(CERTIFICATE_RENEWED, self._now_s()))
                if self.link.state is LinkState.STOPPED:
                    await asyncio.wait({reader}, timeout=self.link.closing_timeout_s)
            finally:
                call.cancel()
                for task in (reader, writer, watcher):
                    task.cancel()
                results = await asyncio.gather(reader, writer, watcher, return_exceptions=True)
        for result in results:
            if isinstance(result, Exception):
                raise result

    async def _read(self, call: Call) -> None:
        """Hand frames to the link until the stream ends or the link leaves it."""
        detail = "the controller closed the stream"
        try:
            while (frame := await call.read()) is not grpc.aio.EOF:
                if frame.goodbye.reason == nodelink_pb2.LINK_END_IDENTITY:
                    self.refused()
                self._apply_all(self.link.receive(self.opened(frame), self._now_s()))
                self._to_send.set()
                self._state_changed.set()
                if self.link.state is LinkState.DISCONNECTED:
                    return
        except NotAuthentic as error:
            self._leave(Trigger.NOT_AUTHENTIC, str(error))
        except grpc.aio.AioRpcError as error:
            detail = f"{error.code().name} {error.details()}"
            if error.code() is grpc.StatusCode.UNAUTHENTICATED:
                self.refused()
        self._leave(Trigger.STREAM_ENDED, detail)

    async def _write(self, call: Call) -> None:
        """Send what the link permits until it leaves the stream. `_read` reports how the stream ended."""
        try:
            while self.link.state not in (LinkState.DISCONNECTED, LinkState.STOPPED):
                self._to_send.clear()
                frame = await self._next_frame()
                if frame is None:
                    await self._until(self._to_send, self.link.heartbeat_due_s())
                    continue
                await call.write(self.signed(frame))
                if frame.HasField("goodbye"):
                    self.link.sent(SendGoodbye(), self._now_s())
                    await call.done_writing()
                    self._state_changed.set()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            return

    async def _watch(self) -> None:
        """Call the link's `tick`, so that it notices silence. Returns when the link has left the stream."""
        while self.link.state not in (LinkState.DISCONNECTED, LinkState.STOPPED):
            self._apply_all(self.link.tick(self._now_s()))
            await self._wait_for_change()

    async def _next_frame(self) -> nodelink_pb2.ConnectRequest | None:
        """The most urgent frame, or None. It is noted as sent before it leaves, because the answer may come at once."""
        now_s, flow = self._now_s(), self.link.flow
        if self.link.state in ESTABLISHED and (frame := flow.next_frame(now_s)) is not None:
            return frame
        try:
            for send in self.link.sendable(now_s):
                frame = await self.fetch(send)  # Only a proof waits, for a TPM.
                now_s = self._now_s()
                if frame is None:
                    self.link.drop(send)
                    continue
                overtakes = isinstance(send, SendResult) and flow.is_sending
                if overtakes and frame.ByteSize() > SLACK_BYTES:
                    return None
                if not isinstance(send, SendGoodbye):
                    chunk = frame.replay_chunk
                    last = frame.report.sequence or chunk.first_sequence + len(chunk.reports) - 1
                    is_end = bool(chunk.signature)
                    self.link.sent(send, now_s, last, is_end=is_end)
                is_urgent = overtakes or isinstance(send, SendHeartbeat | SendGoodbye)
                return frame if is_urgent else flow.send(frame, now_s)
        except StateUnavailable as error:
            self._leave(Trigger.OWN_FAILURE, str(error))
        return None

    def _apply_all(self, effects: list[Effect]) -> None:
        try:
            for effect in effects:
                self.apply(effect)
        except StateUnavailable as error:
            self._leave(Trigger.OWN_FAILURE, str(error))
        except (SequenceReset, ReplayRefused) as error:
            self._leave(Trigger.PROTOCOL_BROKEN, str(error))

    def _leave(self, trigger: Trigger, detail: str) -> None:
        for effect in self.link.leave(trigger, detail, self._now_s()):
            self.apply(effect)
        self._state_changed.set()

    async def _wait_for_change(self) -> None:
        """Wait until the link may have something to do: at its deadline, or when its state may have changed."""
        self._state_changed.clear()
        if self.link.state is not LinkState.STOPPED:
            await self._until(self._state_changed, self.link.deadline_s())

    async def _until(self, event: asyncio.Event, deadline_s: float) -> None:
        left_s = max(deadline_s - self._now_s(), 0.0)
        await wait_for_any(event, timeout_s=None if left_s == float("inf") else left_s)
