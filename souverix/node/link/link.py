"""The state machine for the link between a node and its controller.

It decides the order of frames on the stream, when to close the stream, and which frames to reject. The transition table
is in `souverix.node.link.link_states`. The protocol is specific to Souverix.

Invariant: the node acts on a controller's frame only if the frame's fence is at least the highest fence seen, and a
higher fence is persisted first. For example, a node that has stored fencing token 7 receives a frame with token 8 from
a new leader. The link emits `StoreFence` and then `FrameAccepted`. From then on, even after a restart, a frame from the
former leader with token 7 closes the stream.

This module does no I/O. Its inputs are frames and times, and its outputs are effects and send permissions. It must
never read a clock, open a socket or access storage.

There is no send queue. `sendable` lists the frames that may be sent, in priority order, and the driver reads their
content from durable storage. Memory use therefore stays bounded on a slow stream.
"""

import math
import secrets
from collections import deque
from collections.abc import Iterator

from souverix.agent.v1 import nodelink_pb2
from souverix.dial.limits import HANDSHAKE_BYTES
from souverix.node.clock import to_seconds
from souverix.node.link.dialling import DialPlan
from souverix.node.link.effects import (
    Dial,
    Effect,
    FrameAccepted,
    LinkClosed,
    Send,
    SendAttestation,
    SendChunk,
    SendGoodbye,
    SendHeartbeat,
    SendHello,
    SendLeaveRequest,
    SendProof,
    SendReplayChunk,
    SendReport,
    SendResult,
    StoreFence,
)
from souverix.node.link.fences import format_fence, is_same_fence, is_stale_fence
from souverix.node.link.link_states import (
    ALLOWED_FRAMES,
    ESTABLISHED_STATES,
    TRANSITIONS,
    UNFENCED_FRAME_KINDS,
    LinkState,
    LinkTrigger,
)
from souverix.transport.flow import Flow, build_resumption, new_reassembler
from souverix.transport.fragments import FragmentError
from souverix.transport.path import MAX_SILENCE_S, PathEstimate

HANDSHAKE_TIMEOUT_S = 120.0
"""Timeout for connecting and receiving the challenge, and again for receiving the welcome.

It is generous because the link speed is not yet known and the handshake takes many round trips. Also, when a whole zone
reconnects, agents queue at the controller, and its work for agents that time out is wasted.
"""

CLOSING_TIMEOUT_S = 2.0
"""Timeout for sending the goodbye, so that it does not delay shutdown."""

MAX_CLOSING_TIMEOUT_S = 10.0
"""Maximum goodbye timeout on a slow path, where the goodbye queues behind other frames."""

MAX_MESSAGE_BYTES = 1024 * 1024
"""Maximum frame size in either direction, well above the 256 KiB limit for a chunk or configuration."""


DEFAULT_SILENCE_LIMIT_S = 10.0
"""Idle timeout to use if the controller does not set one."""

MIN_HEARTBEAT_S = 0.05
"""Minimum heartbeat interval, so that a bad value cannot make the node flood its controller."""

MIN_SILENCE_LIMIT_S = 0.2
"""Minimum idle timeout. Normal scheduling delays could trigger a shorter timeout."""

MAX_SILENCE_LIMIT_S = 300.0
"""Maximum idle timeout that the controller can set, so that a dead stream is always detected."""

MAX_HEARTBEAT_FRACTION = 2 / 3
"""Maximum heartbeat interval as a fraction of the idle timeout, so that a healthy stream never times out."""

MIN_STABLE_LINK_S = 5.0
"""How long a link must stay up to reset the backoff. Otherwise links that close immediately would cause a busy loop."""

CONFIRMATION_INTERVAL_S = 240.0
"""Interval between heartbeats that the controller itself must answer. A relay may answer all other heartbeats.

This limits how long a relay can fake a controller connection or delay a frame. The interval is long because relays
cannot aggregate these heartbeats: 100,000 nodes send about 400 per second.
"""

CONFIRMATION_TIMEOUT_S = 60.0
"""Timeout for the controller's confirmation, unless the idle timeout is longer. On a slow path the node asks
earlier.
"""

REPORT_WINDOW = 64
"""Maximum number of unacknowledged reports: enough to saturate a slow link, yet few for the controller to buffer."""

MAX_REQUESTED_CHUNKS = 1024
"""Maximum number of outstanding chunk requests. This is 256 MiB, more than any inventory needs."""

NONCE_BYTES = 32
"""Nonce length for attestation challenges and heartbeats."""


class Link:
    """The link state machine for one node. All times are monotonic seconds."""

    def __init__(self, plan: DialPlan, fence: nodelink_pb2.Fence | None, heartbeat_s: float) -> None:
        self.state = LinkState.DISCONNECTED
        self.rtt_s: float | None = None
        self._plan = plan
        #: The path estimate and received fragments outlive a stream, so that the next stream can resume transfers.
        self._path = PathEstimate()
        self._reassembler = new_reassembler(MAX_MESSAGE_BYTES)
        self.flow = self._new_flow()
        self._fence = fence
        self._default_heartbeat_s = heartbeat_s
        self._dialled_at_s = self._linked_at_s = 0.0
        self._idle_deadline_s = 0.0
        self._silence_limit_s = DEFAULT_SILENCE_LIMIT_S
        self._heartbeat_s = plan.heartbeat_s = heartbeat_s
        self._heartbeat_at_s = 0.0
        #: When the controller must next confirm the link, and the nonce that it must echo.
        self._confirm_at_s = 0.0
        self._nonce = b""
        #: When the nonce was first sent, and the earliest time at which the controller could have opened the link.
        self._nonce_sent_s = math.inf
        self._opened_s = 0.0
        self._hello_sent = False
        self._challenge: SendProof | None = None
        self._may_replay = False
        self._relay_batch_bytes = 0
        #: The nonce of the pending attestation challenge, and whether its statement is ready.
        self._attestation_nonce = b""
        self._is_attestation_ready = False
        self._reports_sent = 0
        self._reports_acknowledged = 0
        self._results: deque[str] = deque()
        self._requested_chunks: deque[str] = deque()
        #: Whether the last frame that went through `flow` was a chunk.
        self._is_sending_chunk = False
        self._leave_request: SendLeaveRequest | None = None

    @property
    def address(self) -> str:
        """The most recently dialled address."""
        return self._plan.address

    @property
    def resumption(self) -> nodelink_pb2.Resumption:
        """The fragments received on earlier streams, to be announced in the hello."""
        return nodelink_pb2.Resumption(**build_resumption(self._reassembler))

    @property
    def closing_timeout_s(self) -> float:
        """The timeout for sending the goodbye message, scaled to the measured network latency."""
        return min(max(CLOSING_TIMEOUT_S, self._path.timeout_s), MAX_CLOSING_TIMEOUT_S)

    def deadline_s(self) -> float:
        """Returns the time at which `tick` must next be called."""
        if self.state is LinkState.DISCONNECTED:
            return self._plan.next().not_before_s
        return self._idle_deadline_s

    def heartbeat_due_s(self) -> float:
        """Returns the time of the next heartbeat, or infinity if the link is not established."""
        return self._heartbeat_at_s if self.state in ESTABLISHED_STATES else float("inf")

    def tick(self, now_s: float) -> list[Effect]:
        """Handles timers: dials when the backoff has expired, and closes a stream that has timed out."""
        if self.state is LinkState.DISCONNECTED:
            next_dial = self._plan.next()
            if now_s < next_dial.not_before_s:
                return []
            self._transition(LinkTrigger.DIAL_DUE)
            self._plan.address = next_dial.addresses[0]
            self._idle_deadline_s = now_s + HANDSHAKE_TIMEOUT_S
            self._dialled_at_s, self._opened_s, self._hello_sent = now_s, now_s, False
            self._challenge = None
            return [Dial(self.address)]
        if now_s <= self._idle_deadline_s:
            return []
        if self.state is LinkState.CUSTODY:
            return self.close_stream(LinkTrigger.SILENCE, "the relay is not connected to its controller", now_s)
        effects = self.close_stream(LinkTrigger.SILENCE, "timed out waiting for the controller", now_s)
        self._plan.record_silence()
        return effects

    def receive(self, frame: nodelink_pb2.ConnectResponse, now_s: float) -> list[Effect]:
        """Processes a frame verified by `souverix.node.link.authentication`, and returns its effects in order.

        A frame that arrives after the idle timeout is ignored, because a new leader may have been elected since it was
        sent. A goodbye is accepted with any fence, which is not stored: a goodbye can only close the stream, and
        standbys also send it.
        """
        if self.state not in ALLOWED_FRAMES:
            return []
        if now_s > self._idle_deadline_s:
            return self.tick(now_s)
        kind = frame.WhichOneof("kind")
        if kind == "goodbye":
            detail, retry_after_s = parse_goodbye(frame.goodbye)
            return self.close_stream(LinkTrigger.GOODBYE_RECEIVED, detail, now_s, retry_after_s)
        if kind not in ALLOWED_FRAMES[self.state]:
            detail = f"unexpected frame of kind {kind or 'unknown'} in state {self.state.value}"
            return self.close_stream(LinkTrigger.PROTOCOL_ERROR, detail, now_s)
        if self.state in ESTABLISHED_STATES and self._is_confirmation_overdue(now_s):
            detail = "the controller did not confirm the link in time, although the peer is answering heartbeats"
            return self.close_stream(LinkTrigger.NOT_AUTHENTIC, detail, now_s)
        effects: list[Effect] = []
        if kind not in UNFENCED_FRAME_KINDS:
            if not frame.HasField("fence"):
                return self.close_stream(LinkTrigger.PROTOCOL_ERROR, "received a frame without a fencing token", now_s)
            if self._fence is not None and is_stale_fence(frame.fence, self._fence):
                detail = f"stale fencing token {format_fence(frame.fence)} (current: {format_fence(self._fence)})"
                return self.close_stream(LinkTrigger.STALE_FENCE, detail, now_s)
            if (
                self._fence is None
                or not is_same_fence(frame.fence, self._fence)
                or frame.fence.signature not in (b"", self._fence.signature)
            ):
                effects.append(StoreFence(frame.fence))
        try:
            is_complete = self.flow.receive(frame, now_s) is not None
            problem = self._handle_frame(frame, now_s)
        except FragmentError as error:
            problem = str(error)
        if self.state in ESTABLISHED_STATES:
            self._idle_deadline_s = now_s + self.flow.silence_limit_s(self._silence_limit_s)
        if problem:
            return effects + self.close_stream(LinkTrigger.PROTOCOL_ERROR, problem, now_s)
        if not is_complete:
            return effects
        if kind in ("command", "desired_state") and frame.HasField("link_age"):
            delay_s = max(0.0, now_s - self._opened_s - to_seconds(frame.link_age))
            return [*effects, FrameAccepted(frame, delay_s)]
        return [*effects, FrameAccepted(frame)]

    def _handle_frame(self, frame: nodelink_pb2.ConnectResponse, now_s: float) -> str:
        """Processes a frame allowed in the current state. Returns a protocol error message, or "" on success."""
        match frame.WhichOneof("kind"):
            case "challenge":
                self._idle_deadline_s = now_s + HANDSHAKE_TIMEOUT_S
                self._challenge = SendProof(frame.fence.controller, frame.challenge.nonce)
            case "welcome":
                self._on_welcome(frame.welcome, now_s)
            case "heartbeat_timing":
                self._set_timing(frame.heartbeat_timing, now_s)
            case "custody_offer":
                self._on_custody_offer(now_s)
            case "replay_turn":
                self._may_replay = True
            case "lock_released":
                self._transition(LinkTrigger.LOCK_RELEASED)
            case "isolated":
                self._transition(LinkTrigger.ISOLATED)
            case "heartbeat_ack":
                if ping_ms := frame.heartbeat_ack.ping_ms:
                    self._on_round_trip(ping_ms / 1000, now_s)
                if frame.heartbeat_ack.nonce == self._nonce:
                    # Recompute the offset, because the two clocks drift apart on a link that stays up for months.
                    self._opened_s = self._nonce_sent_s - to_seconds(frame.link_age)
                    self._on_confirmed(now_s)
            case "report_ack":
                sequence = frame.report_ack.sequence
                if sequence > self._reports_sent:
                    return f"report {sequence} acknowledged, but only {self._reports_sent} were sent"
                self._reports_acknowledged = max(self._reports_acknowledged, sequence)
            case "want_values":
                self._requested_chunks = deque(dict.fromkeys([*self._requested_chunks, *frame.want_values.digests]))
                if len(self._requested_chunks) > MAX_REQUESTED_CHUNKS:
                    return f"the controller requested more than {MAX_REQUESTED_CHUNKS} chunks at once"
            case "attestation_challenge":
                nonce = frame.attestation_challenge.nonce
                if len(nonce) != NONCE_BYTES:
                    return f"the attestation challenge nonce has {len(nonce)} bytes, expected {NONCE_BYTES}"
                self._attestation_nonce, self._is_attestation_ready = nonce, False
        return ""

    def _on_welcome(self, welcome: nodelink_pb2.Welcome, now_s: float) -> None:
        """Marks the link as established and resets the per-stream state when the controller's welcome message
        arrives.
        """
        self._transition(LinkTrigger.WELCOMED_LOCKED if welcome.locked else LinkTrigger.WELCOMED)
        self._plan.set_reconnect_spread(to_seconds(welcome.return_spread))
        self._path.record_round_trip(now_s - self._opened_s, now_s)
        self.flow.start(welcome.resumption.held)
        self._set_timing(welcome, now_s)
        self._linked_at_s = now_s
        self._on_confirmed(now_s)
        self._reports_acknowledged = self._reports_sent = welcome.reports_acknowledged
        self._may_replay = False
        self._attestation_nonce, self._is_attestation_ready = b"", False
        self._results.clear()
        self._requested_chunks.clear()
        self._leave_request = None

    def _on_round_trip(self, sent_s: float, now_s: float) -> None:
        """Records a round-trip sample. A heartbeat that queued behind large frames does not raise the reported RTT."""
        elapsed_s = max(0.0, now_s - sent_s)
        self.flow.record_round_trip(elapsed_s, now_s)
        if self.flow.last_progress_s <= sent_s or elapsed_s < (self.rtt_s or 0.0):
            self.rtt_s = elapsed_s

    def _on_custody_offer(self, now_s: float) -> None:
        """Accepts a relay's offer to store reports.

        The relay sends no receipts, so the batch is limited to a size that will arrive before the stream times out.
        """
        self._transition(LinkTrigger.CUSTODY_OFFERED)
        elapsed_s = max(now_s - self._dialled_at_s, 0.001)
        limit_s = self._silence_limit_s + min(elapsed_s, MAX_SILENCE_S)
        self._relay_batch_bytes = int(HANDSHAKE_BYTES * limit_s / elapsed_s / 2)
        self._idle_deadline_s, self._may_replay = now_s + limit_s, True

    def _new_flow(self) -> Flow[nodelink_pb2.ConnectRequest, nodelink_pb2.ConnectResponse]:
        return Flow(nodelink_pb2.ConnectRequest, self._path, self._reassembler)

    def _set_timing(self, timing: nodelink_pb2.Welcome | nodelink_pb2.HeartbeatTiming, now_s: float) -> None:
        """Applies the controller's idle timeout and heartbeat interval, clamped to safe limits."""
        limit_s, heartbeat_s = DEFAULT_SILENCE_LIMIT_S, self._default_heartbeat_s
        if timing.HasField("silence_limit"):
            limit_s = to_seconds(timing.silence_limit)
        if timing.HasField("heartbeat_interval"):
            heartbeat_s = to_seconds(timing.heartbeat_interval)
        self._silence_limit_s = min(max(limit_s, MIN_SILENCE_LIMIT_S), MAX_SILENCE_LIMIT_S)
        heartbeat_s = min(heartbeat_s, self._silence_limit_s * MAX_HEARTBEAT_FRACTION)
        self._heartbeat_s = self._plan.heartbeat_s = max(heartbeat_s, MIN_HEARTBEAT_S)
        self._heartbeat_at_s = now_s

    def _on_confirmed(self, now_s: float) -> None:
        """Schedules the next heartbeat that the controller itself, rather than a relay, must answer."""
        self._confirm_at_s = now_s + CONFIRMATION_INTERVAL_S
        self._nonce, self._nonce_sent_s = secrets.token_bytes(NONCE_BYTES), math.inf

    def _is_confirmation_overdue(self, now_s: float) -> bool:
        return now_s > self._confirm_at_s + max(CONFIRMATION_TIMEOUT_S, self._silence_limit_s)

    def on_fence_stored(self, fence: nodelink_pb2.Fence | None) -> None:
        """Records that a fencing token has been persisted, so that later frames with this token do not emit
        `StoreFence`. None means that the node has forgotten its fence.
        """
        self._fence = fence

    def close_stream(
        self, trigger: LinkTrigger, detail: str, now_s: float, retry_after_s: float | None = None
    ) -> list[Effect]:
        """Closes the stream because of `trigger`, and schedules the next dial."""
        was_established = self.state in ESTABLISHED_STATES
        if not self._transition(trigger):
            return []
        self.rtt_s = None
        self.flow = self._new_flow()
        if was_established and trigger is LinkTrigger.SILENCE:
            self._path.record_timeout()
        was_stable = was_established and now_s - self._linked_at_s >= MIN_STABLE_LINK_S
        self._plan.record_close(self.address, now_s, steady=was_stable, retry_after_s=retry_after_s)
        return [LinkClosed(self.address, trigger, detail, was_established)]

    @property
    def has_unsent(self) -> bool:
        """Whether data that the controller requested is ready but has not been sent."""
        has_queued_data = self._is_attestation_ready or self._results or self._requested_chunks
        return bool(has_queued_data) or self.flow.is_sending

    def request_leave(self, pause_s: float) -> None:
        """Queues a request to close the scheduled connection."""
        self._leave_request = SendLeaveRequest(pause_s)

    def close_scheduled(self, pause_s: float, now_s: float) -> list[Effect]:
        """Closes a scheduled connection. The same address is dialled again after `pause_s` seconds."""
        effects = self.close_stream(LinkTrigger.SCHEDULED_DISCONNECT, f"next connection in {pause_s:.0f} s", now_s)
        self._plan.pause_until(now_s + pause_s)
        return effects

    def redial(self, detail: str, now_s: float) -> list[Effect]:
        """Closes the stream for a local reason and immediately reconnects to the same address."""
        if effects := self.close_stream(LinkTrigger.STREAM_ENDED, detail, now_s):
            self._plan.pause_until(now_s)
        return effects

    def stop(self, now_s: float) -> None:
        """Stops the link. An established link sends a goodbye first."""
        if self._transition(LinkTrigger.STOP_REQUESTED):
            self._idle_deadline_s = now_s + self.closing_timeout_s

    def queue_result(self, command_id: str) -> None:
        """Queues a stored command result, if the state allows it. Otherwise the agent queues it again later."""
        if self.state in (LinkState.LINKED, LinkState.ISOLATED) and command_id not in self._results:
            self._results.append(command_id)

    def on_attested(self, nonce: bytes) -> None:
        """Marks the attestation statement for `nonce` as ready. Ignored unless that challenge is pending."""
        self._is_attestation_ready |= nonce == self._attestation_nonce and nonce != b""

    def sendable(self, now_s: float) -> Iterator[Send]:
        """Yields the current send permissions in priority order. The driver sends the first frame that it can build.

        The order is heartbeats, replay chunks, attestation statements, results, reports, and blob chunks. The RETURNING
        state allows only heartbeats and, during the node's turn, the backlog replay. Everything except heartbeats waits
        for space in the flow control window, but a small result may be sent between the fragments of a chunk.
        """
        if self.state is LinkState.HANDSHAKE:
            if not self._hello_sent:
                yield SendHello()
            elif self._challenge is not None:
                yield self._challenge
        if self.state is LinkState.CLOSING:
            yield SendGoodbye()
        if self.state is LinkState.CUSTODY and self._may_replay:
            yield SendReplayChunk(self._relay_batch_bytes)
        if self.state not in ESTABLISHED_STATES:
            return
        if now_s >= self._heartbeat_at_s:
            is_due = now_s >= self._confirm_at_s - self._path.silence_limit_s(0.0)
            nonce = self._nonce if is_due else b""
            yield SendHeartbeat(round(now_s * 1000), self.rtt_s, nonce)
        while self._results and self._is_sending_chunk and self.flow.is_sending:
            yield SendResult(self._results[0])
        if not self.flow.has_capacity:
            return
        if self._may_replay and self.state is LinkState.RETURNING:
            yield SendReplayChunk(self.flow.fragment_bytes)
        if self._is_attestation_ready:
            yield SendAttestation(self._attestation_nonce)
        while self._results:
            yield SendResult(self._results[0])
        in_flight = self._reports_sent - self._reports_acknowledged
        if self.state is LinkState.LINKED and in_flight < REPORT_WINDOW:
            yield SendReport(self._reports_sent)
        while self._requested_chunks:
            yield SendChunk(self._requested_chunks[0])
        if self._leave_request is not None:
            yield self._leave_request

    def drop(self, send: Send) -> None:
        """Dequeues `send`, either because it was sent or because its data is missing and must not block the queue."""
        match send:
            case SendResult():
                self._results.popleft()
            case SendAttestation():
                self._attestation_nonce, self._is_attestation_ready = b"", False
            case SendChunk():
                self._requested_chunks.popleft()
            case SendLeaveRequest():
                self._leave_request = None

    def record_sent(self, send: Send, now_s: float, report: int = 0, *, is_end: bool = False) -> None:
        """Records that a frame was sent.

        Args:
            send: The permission that was used.
            now_s: The current monotonic time in seconds.
            report: The sequence number of the last report in the frame, if any.
            is_end: Whether the frame completes a replay.
        """
        self.drop(send)
        if not self.flow.is_sending:
            self._is_sending_chunk = isinstance(send, SendChunk)
        match send:
            case SendHello():
                self._hello_sent = True
            case SendProof():
                self._challenge, self._opened_s = None, now_s
            case SendReplayChunk():
                self._reports_sent = max(self._reports_sent, report)
                self._may_replay = not is_end
            case SendHeartbeat():
                self._heartbeat_at_s = now_s + self._heartbeat_s
                if send.nonce == self._nonce:
                    self._nonce_sent_s = min(self._nonce_sent_s, send.ping_ms / 1000)
            case SendReport():
                self._reports_sent = report
            case SendGoodbye():
                self._transition(LinkTrigger.GOODBYE_SENT)

    def _transition(self, trigger: LinkTrigger) -> bool:
        transition = TRANSITIONS.get((self.state, trigger))
        if transition is None:
            return False
        self.state = transition.to
        return True


def parse_goodbye(goodbye: nodelink_pb2.LinkGoodbye) -> tuple[str, float | None]:
    """Returns a goodbye's reason, and the retry delay in seconds if the controller requested one."""
    is_known = goodbye.reason in nodelink_pb2.LinkEnd.values()
    reason = nodelink_pb2.LinkEnd.Name(goodbye.reason) if is_known else str(goodbye.reason)
    retry_after_s = to_seconds(goodbye.retry_after) if goodbye.HasField("retry_after") else None
    if goodbye.reason == nodelink_pb2.LINK_END_UNSPECIFIED and goodbye.message:
        return goodbye.message, retry_after_s
    return f"{reason} {goodbye.message}".rstrip(), retry_after_s
