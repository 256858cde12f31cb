"""The link between a node and its controller, as a state machine.

It decides the order of frames on the stream: who speaks first, what may be sent when, when a stream is closed, and
which frames are refused. The transitions are in `souverix.node.link.link_states`.

The module is sans-IO: frames and times come in, effects and permissions to send come out. It must never read a clock,
open a socket or touch storage.

There is no send queue. `sendable` names what may be sent now, most urgent first, and the driver reads it from durable
storage. So nothing piles up in memory, however slow the stream is.
"""

from __future__ import annotations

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
from souverix.node.link.fences import fence_text, is_lower
from souverix.node.link.link_states import (
    ALLOWED_FRAMES,
    ESTABLISHED,
    TRANSITIONS,
    UNFENCED,
    LinkState,
    Trigger,
)
from souverix.transport.flow import Flow, new_reassembler, resumption_of
from souverix.transport.fragments import FragmentError
from souverix.transport.path import MAX_SILENCE_S, PathEstimate

HANDSHAKE_TIMEOUT_S = 120.0
"""Time limit for a dialled address to connect and challenge us, and again for its welcome.

Nothing is measured yet, so it is generous. A far link needs many round trips. A controller to which a whole zone
returns lets agents wait, and its work for those who give up is lost.
"""

CLOSING_TIMEOUT_S = 2.0
"""Time limit for sending the goodbye when the agent stops, so that it does not delay a shutdown."""

MAX_CLOSING_TIMEOUT_S = 10.0
"""The same on a slow path, where the goodbye waits behind other frames."""

MAX_MESSAGE_BYTES = 1024 * 1024
"""Largest frame in either direction: a chunk of 256 KiB or a configuration of 256 KiB fits easily."""


DEFAULT_SILENCE_LIMIT_S = 10.0
"""Silence limit if the controller sets none."""

MIN_HEARTBEAT_S = 0.05
"""Shortest heartbeat interval accepted, so that a wrong value cannot make the node flood its controller."""

MIN_SILENCE_LIMIT_S = 0.2
"""Shortest silence limit accepted. Below it, ordinary scheduling delays would look like silence."""

MAX_SILENCE_LIMIT_S = 300.0
"""Longest silence limit accepted. So a dead stream is closed within this time, whatever the controller says."""

MAX_HEARTBEAT_SHARE = 2 / 3
"""Longest heartbeat interval as a share of the silence limit, so that a healthy stream is never silent."""

STEADY_LINK_S = 5.0
"""How long a link must stand before the back-off is reset. Otherwise links that end at once would cause a busy loop."""

CONFIRMATION_INTERVAL_S = 240.0
"""Time after which the controller itself must answer a heartbeat. Other answers may be a relay's.

It bounds how long a relay can hold a node without a controller, or delay a frame. It is long, because a relay cannot
combine these heartbeats: 100,000 nodes cause 400 a second.
"""

CONFIRMATION_TIMEOUT_S = 60.0
"""Time limit for that answer, unless the silence limit is longer. A slow path gets more time by an earlier question."""

REPORT_WINDOW = 64
"""Most reports sent but not acknowledged: enough to fill a slow link, and few for the controller to hold."""

MAX_WANTED_CHUNKS = 1024
"""Most chunks that the controller may request at a time: 256 MiB, more than any inventory."""

NONCE_BYTES = 32
"""Length of the nonce in an attestation challenge, and in a heartbeat."""


class Link:
    """One node's link. All times are monotonic seconds."""

    def __init__(
        self, plan: DialPlan, fence: nodelink_pb2.Fence | None, heartbeat_s: float
    ) -> None:
        self.state = LinkState.DISCONNECTED
        self.rtt_s: float | None = None
        self._plan = plan
        #: The path and the fragments outlive a stream, so that the next one continues its work.
        self._path = PathEstimate()
        self._reassembler = new_reassembler(MAX_MESSAGE_BYTES)
        self.flow = self._new_flow()
        self._fence = fence
        self._default_heartbeat_s = heartbeat_s
        self._dialled_at_s = self._linked_at_s = 0.0
        self._silent_at_s = 0.0
        self._silence_limit_s = DEFAULT_SILENCE_LIMIT_S
        self._heartbeat_s = heartbeat_s
        self._heartbeat_at_s = 0.0
        #: When the controller must be asked to confirm the link, and the nonce that it must return.
        self._confirm_at_s = 0.0
        self._nonce = b""
        #: When the nonce was first sent, and the earliest time at which the controller can have opened the link.
        self._nonce_sent_s = math.inf
        self._opened_s = 0.0
        self._hello_sent = False
        self._challenge: SendProof | None = None
        self._has_turn = False
        self._custody_bytes = 0
        #: The nonce of the open attestation challenge, and whether its statement is ready.
        self._attestation = b""
        self._has_attested = False
        self._reports_sent = 0
        self._reports_acknowledged = 0
        self._results: deque[str] = deque()
        self._requested_chunks: deque[str] = deque()
        #: Whether the last frame that went through `flow` was a chunk.
        self._sends_chunk = False
        self._leave_request: SendLeaveRequest | None = None

    @property
    def address(self) -> str:
        """The address that was dialled last."""
        return self._plan.address

    @property
    def resumption(self) -> nodelink_pb2.Resumption:
        """What the hello tells about fragments of earlier streams."""
        return nodelink_pb2.Resumption(**resumption_of(self._reassembler))

    @property
    def closing_timeout_s(self) -> float:
        """Time limit for the goodbye on this path."""
        return min(max(CLOSING_TIMEOUT_S, self._path.timeout_s), MAX_CLOSING_TIMEOUT_S)

    def deadline_s(self) -> float:
        """When `tick` must be called next."""
        if self.state is LinkState.DISCONNECTED:
            return self._plan.next().not_before_s
        return self._silent_at_s

    def heartbeat_due_s(self) -> float:
        """When the next heartbeat is due; infinity if no link stands."""
        return self._heartbeat_at_s if self.state in ESTABLISHED else float("inf")

    def tick(self, now_s: float) -> list[Effect]:
        """Act on the time: dial when the pause is over, and leave a stream that is silent for too long."""
        if self.state is LinkState.DISCONNECTED:
            next_dial = self._plan.next()
            if now_s < next_dial.not_before_s:
                return []
            self._transition(Trigger.DIAL_DUE)
            self._plan.address = next_dial.addresses[0]
            self._silent_at_s = now_s + HANDSHAKE_TIMEOUT_S
            self._dialled_at_s, self._opened_s, self._hello_sent = now_s, now_s, False
            self._challenge = None
            return [Dial(self.address)]
        if now_s <= self._silent_at_s:
            return []
        if self.state is LinkState.CUSTODY:
            return self.leave(Trigger.SILENCE, "the relay has no link to its controller", now_s)
        return self.leave(Trigger.SILENCE, "the controller did not answer in time", now_s)

    def receive(self, frame: nodelink_pb2.ConnectResponse, now_s: float) -> list[Effect]:
        """Process a frame that `souverix.node.link.authentication` has opened. Returns its effects, in their order.

        A frame that comes after the silence limit is ignored: it may have been written before a successor was
        elected. A goodbye is accepted under any fence, and its fence is not kept: it can only end the stream, and
        replicas that are not the leader send it, too.
        """
        if self.state not in ALLOWED_FRAMES:
            return []
        if now_s > self._silent_at_s:
            return self.tick(now_s)
        kind = frame.WhichOneof("kind")
        if kind == "goodbye":
            detail, retry_after_s = parse_goodbye(frame.goodbye)
            return self.leave(Trigger.SENT_AWAY, detail, now_s, retry_after_s)
        if kind not in ALLOWED_FRAMES[self.state]:
            detail = f"a frame of kind {kind or 'unknown'} while {self.state.value}"
            return self.leave(Trigger.PROTOCOL_BROKEN, detail, now_s)
        if self.state in ESTABLISHED and self._is_unconfirmed(now_s):
            detail = "heartbeats are answered, but not by the controller"
            return self.leave(Trigger.NOT_AUTHENTIC, detail, now_s)
        effects: list[Effect] = []
        if kind not in UNFENCED:
            if not frame.HasField("fence"):
                return self.leave(Trigger.PROTOCOL_BROKEN, "a frame without a fence", now_s)
            if self._fence is not None and is_lower(frame.fence, self._fence):
                detail = f"fence {fence_text(frame.fence)}, highest {fence_text(self._fence)}"
                return self.leave(Trigger.STALE_FENCE, detail, now_s)
            if frame.fence != self._fence:
                effects.append(StoreFence(frame.fence))
        try:
            is_whole = self.flow.receive(frame, now_s) is not None
            problem = self._handle_frame(frame, now_s)
        except FragmentError as error:
            problem = str(error)
        if self.state in ESTABLISHED:
            self._silent_at_s = now_s + self.flow.silence_limit_s(self._silence_limit_s)
        if problem:
            return effects + self.leave(Trigger.PROTOCOL_BROKEN, problem, now_s)
        if not is_whole:
            return effects
        if kind == "command" and frame.HasField("link_age"):
            delay_s = max(0.0, now_s - self._opened_s - to_seconds(frame.link_age))
            return [*effects, FrameAccepted(frame, delay_s)]
        return [*effects, FrameAccepted(frame)]

    def _handle_frame(self, frame: nodelink_pb2.ConnectResponse, now_s: float) -> str:
        """Processes a frame that is in place. Returns how it breaks the protocol; empty if it does not."""
        match frame.WhichOneof("kind"):
            case "challenge":
                self._silent_at_s = now_s + HANDSHAKE_TIMEOUT_S
                self._challenge = SendProof(frame.fence.controller, frame.challenge.nonce)
            case "welcome":
                self._on_welcome(frame.welcome, now_s)
            case "heartbeat_timing":
                self._set_timing(frame.heartbeat_timing, now_s)
            case "custody_offer":
                self._on_custody_offer(now_s)
            case "replay_turn":
                self._has_turn = True
            case "lock_released":
                self._transition(Trigger.LOCK_RELEASED)
            case "isolated":
                self._transition(Trigger.ISOLATED)
            case "heartbeat_ack":
                if ping_ms := frame.heartbeat_ack.ping_ms:
                    self._on_round_trip(ping_ms / 1000, now_s)
                if frame.heartbeat_ack.nonce == self._nonce:
                    # The two clocks drift apart on a link that stands for months.
                    self._opened_s = self._nonce_sent_s - to_seconds(frame.link_age)
                    self._on_confirmed(now_s)
            case "report_ack":
                sequence = frame.report_ack.sequence
                if sequence > self._reports_sent:
                    return (
                        f"report {sequence} acknowledged, but only {self._reports_sent} were sent"
                    )
                self._reports_acknowledged = max(self._reports_acknowledged, sequence)
            case "want_values":
                self._requested_chunks = deque(
                    dict.fromkeys([*self._requested_chunks, *frame.want_values.digests])
                )
                if len(self._requested_chunks) > MAX_WANTED_CHUNKS:
                    return f"more than {MAX_WANTED_CHUNKS} chunks wanted at a time"
            case "attestation_challenge":
                nonce = frame.attestation_challenge.nonce
                if len(nonce) != NONCE_BYTES:
                    return f"a challenge to attest with a nonce of {len(nonce)} bytes, not {NONCE_BYTES}"
                self._attestation, self._has_attested = nonce, False
        return ""

    def _on_welcome(self, welcome: nodelink_pb2.Welcome, now_s: float) -> None:
        self._transition(Trigger.WELCOMED_LOCKED if welcome.locked else Trigger.WELCOMED)
        self._plan.spread_over(to_seconds(welcome.return_spread))
        self._path.note_round_trip(now_s - self._opened_s, now_s)
        self.flow.start(welcome.resumption.held)
        self._set_timing(welcome, now_s)
        self._linked_at_s = now_s
        self._on_confirmed(now_s)
        self._reports_acknowledged = self._reports_sent = welcome.reports_acknowledged
        self._has_turn = False
        self._attestation, self._has_attested = b"", False
        self._results.clear()
        self._requested_chunks.clear()
        self._leave_request = None

    def _on_round_trip(self, sent_s: float, now_s: float) -> None:
        """A node is not far because its heartbeat has waited behind its own large frames."""
        took_s = max(0.0, now_s - sent_s)
        self.flow.note_round_trip(took_s, now_s)
        if self.flow.moved_s <= sent_s or took_s < (self.rtt_s or 0.0):
            self.rtt_s = took_s

    def _on_custody_offer(self, now_s: float) -> None:
        """The relay sends no receipts. So the batch is only as large as surely passes before the stream is left."""
        self._transition(Trigger.CUSTODY_OFFERED)
        took_s = max(now_s - self._dialled_at_s, 0.001)
        limit_s = self._silence_limit_s + min(took_s, MAX_SILENCE_S)
        self._custody_bytes = int(HANDSHAKE_BYTES * limit_s / took_s / 2)
        self._silent_at_s, self._has_turn = now_s + limit_s, True

    def _new_flow(self) -> Flow[nodelink_pb2.ConnectRequest, nodelink_pb2.ConnectResponse]:
        return Flow(nodelink_pb2.ConnectRequest, self._path, self._reassembler)

    def _set_timing(
        self, timing: nodelink_pb2.Welcome | nodelink_pb2.HeartbeatTiming, now_s: float
    ) -> None:
        limit_s, heartbeat_s = DEFAULT_SILENCE_LIMIT_S, self._default_heartbeat_s
        if timing.HasField("silence_limit"):
            limit_s = to_seconds(timing.silence_limit)
        if timing.HasField("heartbeat_interval"):
            heartbeat_s = to_seconds(timing.heartbeat_interval)
        self._silence_limit_s = min(max(limit_s, MIN_SILENCE_LIMIT_S), MAX_SILENCE_LIMIT_S)
        heartbeat_s = min(heartbeat_s, self._silence_limit_s * MAX_HEARTBEAT_SHARE)
        self._heartbeat_s = max(heartbeat_s, MIN_HEARTBEAT_S)
        self._heartbeat_at_s = now_s

    def _on_confirmed(self, now_s: float) -> None:
        self._confirm_at_s = now_s + CONFIRMATION_INTERVAL_S
        self._nonce, self._nonce_sent_s = secrets.token_bytes(NONCE_BYTES), math.inf

    def _is_unconfirmed(self, now_s: float) -> bool:
        return now_s > self._confirm_at_s + max(CONFIRMATION_TIMEOUT_S, self._silence_limit_s)

    def fence_stored(self, fence: nodelink_pb2.Fence) -> None:
        """Tells the link that the fence is durable. Until then, each frame with it causes another StoreFence."""
        self._fence = fence

    def leave(
        self, trigger: Trigger, detail: str, now_s: float, retry_after_s: float | None = None
    ) -> list[Effect]:
        """End the stream because of `trigger`. The next address is dialled after its pause."""
        was_established = self.state in ESTABLISHED
        if not self._transition(trigger):
            return []
        self.rtt_s = None
        self.flow = self._new_flow()
        if was_established and trigger is Trigger.SILENCE:
            self._path.note_timeout()
        steady = was_established and now_s - self._linked_at_s >= STEADY_LINK_S
        self._plan.ended(self.address, now_s, steady=steady, retry_after_s=retry_after_s)
        return [LinkClosed(self.address, trigger, detail, was_established)]

    @property
    def has_unsent(self) -> bool:
        """Whether something that the controller asked for is ready, and not sent yet."""
        is_waiting = self._has_attested or self._results or self._requested_chunks
        return bool(is_waiting) or self.flow.is_sending

    def ask_to_leave(self, pause_s: float) -> None:
        """Queue the request to end a visit."""
        self._leave_request = SendLeaveRequest(pause_s)

    def end_visit(self, pause_s: float, now_s: float) -> list[Effect]:
        """End the stream as planned. The same address is dialled again after the pause."""
        effects = self.leave(Trigger.VISIT_OVER, f"back in {pause_s:.0f} s", now_s)
        self._plan.pause_until(now_s + pause_s)
        return effects

    def redial(self, detail: str, now_s: float) -> list[Effect]:
        """End the stream for no fault of the controller. The same address is dialled again at once."""
        if effects := self.leave(Trigger.STREAM_ENDED, detail, now_s):
            self._plan.pause_until(now_s)
        return effects

    def stop(self, now_s: float) -> None:
        """Stop the link. A link that stands says goodbye first."""
        if self._transition(Trigger.STOP_ASKED):
            self._silent_at_s = now_s + self.closing_timeout_s

    def result_ready(self, command_id: str) -> None:
        """Queue a recorded result. Ignored in states that allow none; when such a state ends, all are queued."""
        if self.state in (LinkState.LINKED, LinkState.ISOLATED) and command_id not in self._results:
            self._results.append(command_id)

    def attested(self, nonce: bytes) -> None:
        """Tells the link that the statement for a challenge is ready. Ignored if another challenge is open, or none."""
        self._has_attested |= nonce == self._attestation and nonce != b""

    def sendable(self, now_s: float) -> Iterator[Send]:
        """Yields what may be sent now, most urgent first. The driver sends the first that it can fetch.

        The order is: heartbeats, the replay, attestation statements, results, reports, and the chunks that reports
        name. In the state RETURNING only heartbeats are sent, and the backlog when it is the node's turn. All but
        heartbeats wait until `flow` has room, except that a small result may overtake the fragments of a chunk.
        """
        if self.state is LinkState.HANDSHAKE:
            if not self._hello_sent:
                yield SendHello()
            elif self._challenge is not None:
                yield self._challenge
        if self.state is LinkState.CLOSING:
            yield SendGoodbye()
        if self.state is LinkState.CUSTODY and self._has_turn:
            yield SendReplayChunk(self._custody_bytes)
        if self.state not in ESTABLISHED:
            return
        if now_s >= self._heartbeat_at_s:
            is_due = now_s >= self._confirm_at_s - self._path.silence_limit_s(0.0)
            nonce = self._nonce if is_due else b""
            yield SendHeartbeat(round(now_s * 1000), self.rtt_s, nonce)
        while self._results and self._sends_chunk and self.flow.is_sending:
            yield SendResult(self._results[0])
        if not self.flow.has_room:
            return
        if self._has_turn and self.state is LinkState.RETURNING:
            yield SendReplayChunk(self.flow.fragment_bytes)
        if self._has_attested:
            yield SendAttestation(self._attestation)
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
        """Forget what `send` names: it was sent, or is missing and must not block the others."""
        match send:
            case SendResult():
                self._results.popleft()
            case SendAttestation():
                self._attestation, self._has_attested = b"", False
            case SendChunk():
                self._requested_chunks.popleft()
            case SendLeaveRequest():
                self._leave_request = None

    def sent(self, send: Send, now_s: float, report: int = 0, *, is_end: bool = False) -> None:
        """Record what was sent: the number of its last report, and whether it ends the replay."""
        self.drop(send)
        if not self.flow.is_sending:
            self._sends_chunk = isinstance(send, SendChunk)
        match send:
            case SendHello():
                self._hello_sent = True
            case SendProof():
                self._challenge, self._opened_s = None, now_s
            case SendReplayChunk():
                self._reports_sent = max(self._reports_sent, report)
                self._has_turn = not is_end
            case SendHeartbeat():
                self._heartbeat_at_s = now_s + self._heartbeat_s
                if send.nonce == self._nonce:
                    self._nonce_sent_s = min(self._nonce_sent_s, send.ping_ms / 1000)
            case SendReport():
                self._reports_sent = report
            case SendGoodbye():
                self._transition(Trigger.GOODBYE_SENT)

    def _transition(self, trigger: Trigger) -> bool:
        transition = TRANSITIONS.get((self.state, trigger))
        if transition is None:
            return False
        self.state = transition.to
        return True


def parse_goodbye(goodbye: nodelink_pb2.LinkGoodbye) -> tuple[str, float | None]:
    """The reason that a controller gives for its goodbye, and after how many seconds it wants to be dialled again."""
    known = goodbye.reason in nodelink_pb2.LinkEnd.values()
    reason = nodelink_pb2.LinkEnd.Name(goodbye.reason) if known else str(goodbye.reason)
    retry_after_s = to_seconds(goodbye.retry_after) if goodbye.HasField("retry_after") else None
    if goodbye.reason == nodelink_pb2.LINK_END_UNSPECIFIED and goodbye.message:
        return goodbye.message, retry_after_s
    return f"{reason} {goodbye.message}".rstrip(), retry_after_s
