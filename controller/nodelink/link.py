"""The stream to one agent: its outbox, fencing of outgoing frames, and shutdown."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from datetime import timedelta

from controller.auth.identities import ClientIdentity
from controller.fleet.connectivity.timing import LinkTiming
from controller.nodelink.session_states import NodeSession
from souverix.agent.v1 import nodelink_pb2
from souverix.transport.flow import Flow, new_reassembler
from souverix.transport.path import PathEstimate
from souverix.v1.trust_pb2 import InstalledTrust, TrustBundle

#: Outbox capacity: enough for a full window of commands, cancellations and acknowledgements. On overflow the link is
#: closed. Nothing is lost, because the frames are resent when the agent reconnects.
MAX_OUTBOX_FRAMES = 256

#: Limits on the number of command IDs, and the length of each ID or digest, retained from a hello frame.
MAX_HELD_COMMANDS = 64
MAX_ID_LENGTH = 200

#: Time allowed for sending the goodbye frame before the stream is cancelled.
GOODBYE_GRACE_S = 2.0

#: An agent that is still sending this long (plus two round trips) after it was allowed to disconnect is assumed to be
#: staying connected.
LEAVE_GRACE_S = 5.0

#: Maximum size of a reassembled frame. Matches the agent's own limit.
MAX_FRAME_BYTES = 1024 * 1024

#: Small frames that bypass large transfers and the flow control window.
_URGENT_KINDS = frozenset({"heartbeat_ack", "heartbeat_timing", "report_ack", "attestation_challenge"})

#: Frames that have no effect on the node. They omit the fence, which is constant for a stream, to save bandwidth.
_UNFENCED_KINDS = frozenset({"heartbeat_ack", "fragment", "receipt"})

NOT_LEADER_MESSAGE = "this replica is no longer the leader; try the controller's other addresses"


@dataclass(frozen=True, slots=True)
class LinkCloseReason:
    """Why a link closed, for the node's history. `is_transition` is False if the node's connectivity is unaffected."""

    reason: str
    evidence: str
    is_transition: bool = True


@dataclass(frozen=True, slots=True)
class ConnectionAttempt:
    """An agent's attempt to open a link.

    Attributes:
        peer: The agent's network address.
        relay: The ID of the agent's relay, or an empty string.
        certificate: The fingerprint of the node certificate.
        at_s: The monotonic time of the attempt.
    """

    peer: str
    relay: str
    certificate: str
    at_s: float


def idle_clock_s() -> float:
    """Reads a clock that only advances while this process is idle.

    A busy controller reads responses late. Measuring round trips with this clock keeps that delay from being mistaken
    for network latency.
    """
    return time.monotonic() - time.process_time()


class Link:
    """The stream to one agent. Once `has_lease` reports that the leader's lease is lost, only a goodbye is sent."""

    def __init__(
        self,
        node: str,
        domain: str,
        source: str,
        agent_instance_id: str,
        session: NodeSession,
        fence: nodelink_pb2.Fence,
        now_s: float,
        has_lease: Callable[[], bool],
        timing: LinkTiming,
    ) -> None:
        self.node = node
        self.domain = domain
        self.source = source
        self.agent_instance_id = agent_instance_id
        self.session = session
        self.fence = fence
        #: The agent's address.
        self.peer = ""
        #: The ID of the agent's relay, or an empty string for a direct link.
        self.relay = ""
        #: The identity in the certificate that the agent key is bound to, or None without TLS.
        self.certificate_owner: ClientIdentity | None = None
        #: Equal to `certificate_owner` if the stream was opened with a different certificate, such as a relay's. Expiry
        #: and revocation of the node certificate must then be checked separately.
        self.relayed_certificate: ClientIdentity | None = None
        #: The heartbeat interval last sent to the agent.
        self.interval_s = timing.interval_s
        #: Whether the agent accepts a list of replica addresses.
        self.supports_replicas = False
        #: Whether the agent accepts tunnel requests.
        self.supports_tunnels = False
        #: Whether the agent accepts start deadlines. A 0.1.0 agent rejects a desired state that has any.
        self.supports_start_deadlines = False
        #: The node's authenticated public key for secret encryption, or empty if it has none.
        self.encryption_key = b""
        #: The agent's CAs when it connected (None if it does not accept updates), and the trust bundle last sent to it.
        self.installed_trust: InstalledTrust | None = None
        self.sent_trust: TrustBundle | None = None
        #: The idle timeout, before adjusting for the link's latency.
        self.silence_limit_s = timing.node_silence_s
        #: The idle timeout is suspended until this time, for example while the agent adopts a shorter interval.
        self.grace_until_s = now_s
        self.heard_s = now_s
        #: When the last frame arrived. Unlike `heard_s`, this is not adjusted after the process stalls.
        self.last_frame_s = now_s
        self.flow: Flow[nodelink_pb2.ConnectResponse, nodelink_pb2.ConnectRequest] = Flow(
            nodelink_pb2.ConnectResponse, PathEstimate(), new_reassembler(MAX_FRAME_BYTES)
        )
        #: Whether a frame has arrived since the welcome. Only then is the node known to be connected.
        self.has_answered = False
        self.on_answer: Callable[[Link], None] = lambda link: None
        #: The shortest round-trip time during the handshake, measured with `idle_clock_s`.
        self.handshake_rtt_s = 0.0
        self.rtt_s: float | None = None
        self.backlog_reports = 0
        #: Digest of the agent's desired state. Empty if the agent has none, or None if the digest is unknown.
        self.desired_state: bytes | None = b""
        #: Digest of the agent's key rotations, or None if the agent does not support them.
        self.pin_rotations: bytes | None = None
        #: The serialized `upcoming` message last sent to the agent, or None if the agent does not support it.
        self.upcoming: bytes | None = None
        #: True if resolving the desired version requires the component or platform from the node's next report.
        self.awaits_report = False
        #: True until the node's first report after this controller has lost writes. The node is sent no work meanwhile.
        self.awaits_first_report = False
        #: A hash of the applied specs in the report from which the desired state was last computed.
        self.applied_specs = 0
        #: IDs of the commands that the agent had when it connected. Cleared once the dispatcher has read them.
        self.held_commands: frozenset[str] = frozenset()
        #: IDs of the commands that may have been changing the node when it connected, until it reports their end.
        self.running_changes: frozenset[str] = frozenset()
        #: The maximum interval between scheduled connections, or 0 if the agent is permanently connected.
        self.connect_interval_s = 0.0
        #: When the agent was last allowed to disconnect, and when its next connection is due.
        self.disconnect_grant: tuple[float, float] | None = None
        #: Whether the drift corrector and the attestation scheduler still have to process this link.
        self.awaits_desired_state = self.awaits_challenge = False
        #: A second agent that tried to connect with the node's key. Set until it is known whether both are alive.
        self.duplicate_attempt: ConnectionAttempt | None = None
        #: Set once, when the agent disconnects, the stream breaks, or the controller closes the link.
        self.end_reason: LinkCloseReason | None = None
        #: Saves state for the node's next link. Called before that link opens, possibly while this stream is still
        #: open.
        self.save_for_next_link: Callable[[], None] = lambda: None
        #: Arranges for `finish` to be called after the link has closed.
        self.on_close: Callable[[Link], None] = Link.finish
        self._opened_s = now_s
        self._welcomed_s = idle_clock_s()
        self._has_lease = has_lease
        self._outbox: deque[nodelink_pb2.ConnectResponse] = deque()
        self._goodbye: nodelink_pb2.ConnectResponse | None = None
        self._wake_sender = asyncio.Event()
        self._task: asyncio.Task[object] | None = None
        self._cancel_timer: asyncio.TimerHandle | None = None

    @property
    def is_open(self) -> bool:
        """Whether frames can still be sent and received."""
        return self.end_reason is None

    @property
    def allowed_silence_s(self) -> float:
        """The idle timeout, adjusted for the link's latency."""
        return self.flow.silence_limit_s(self.silence_limit_s)

    def receive(self, frame: nodelink_pb2.ConnectRequest) -> nodelink_pb2.ConnectRequest | None:
        """Passes an authenticated frame to reassembly, and returns the complete frame or None if there is none yet.

        Raises:
            FragmentError: If a fragment is invalid.
        """
        complete_frame = self.flow.receive(frame, self.heard_s)
        if complete_frame is None or frame.position:
            self._wake_sender.set()
        return complete_frame

    def record_activity(self, now_s: float) -> None:
        """Records that a frame has arrived from the agent."""
        self.heard_s = self.last_frame_s = now_s
        if not self.has_answered and self.is_open:
            self.has_answered = True
            rtt_s = min(self.handshake_rtt_s, idle_clock_s() - self._welcomed_s)
            self.handshake_rtt_s = max(0.0, rtt_s)
            self.on_answer(self)

    def next_connection_s(self) -> float | None:
        """Returns when the next scheduled connection is due, or None if the agent did not disconnect as scheduled."""
        if self.disconnect_grant is None:
            return None
        granted_s, reconnect_s = self.disconnect_grant
        stayed_connected = self.heard_s - granted_s > LEAVE_GRACE_S + 2 * (self.rtt_s or self.handshake_rtt_s)
        return None if stayed_connected else reconnect_s

    def has_completed_scheduled_connection(self) -> bool:
        """Returns whether the link closed because a scheduled connection completed normally."""
        close_reason = self.end_reason
        if close_reason is None or not close_reason.is_transition or close_reason.reason == "agent_stopped":
            return False
        return self.next_connection_s() is not None

    def record_agent_state(self, hello: nodelink_pb2.AgentHello) -> None:
        """Records which commands, desired state and key rotations the agent has, so that they are not resent."""
        command_ids = hello.held_commands[:MAX_HELD_COMMANDS]
        self.held_commands = frozenset(command_id[:MAX_ID_LENGTH] for command_id in command_ids)
        if hello.HasField("running_changes"):
            command_ids = hello.running_changes.command_ids[:MAX_HELD_COMMANDS]
        self.running_changes = frozenset(command_id[:MAX_ID_LENGTH] for command_id in command_ids)
        digest = hello.desired_state_digest[:MAX_ID_LENGTH]
        self.desired_state = (digest or None) if hello.has_desired_state else b""
        self.supports_start_deadlines = hello.supports_start_deadlines
        self.upcoming = b"" if hello.supports_upcoming else None
        if hello.HasField("pin_rotations_digest"):
            self.pin_rotations = hello.pin_rotations_digest[:MAX_ID_LENGTH]

    def send(self, frame: nodelink_pb2.ConnectResponse) -> bool:
        """Queues a frame. Returns False if the link is closed. Overflowing the outbox also closes the link."""
        if not self.is_open:
            return False
        if len(self._outbox) >= MAX_OUTBOX_FRAMES:
            message = f"send queue is full ({MAX_OUTBOX_FRAMES} frames): the agent is reading too slowly"
            self.close(nodelink_pb2.LINK_END_UNSPECIFIED, "too_slow", message)
            return False
        if frame.HasField("command") or frame.HasField("send_time") or frame.heartbeat_ack.nonce:
            frame.link_age.FromMilliseconds(int((time.monotonic() - self._opened_s) * 1000))
        self._outbox.append(frame)
        self._wake_sender.set()
        return True

    def send_timing(self, timing: LinkTiming, now_s: float) -> None:
        """Sends new heartbeat timing to the agent, which responds with a heartbeat."""
        if timing.node_silence_s < self.silence_limit_s:
            self.grace_until_s = max(self.grace_until_s, now_s + self.silence_limit_s)
        self.interval_s, self.silence_limit_s = timing.interval_s, timing.node_silence_s
        frame = nodelink_pb2.HeartbeatTiming(
            heartbeat_interval=timedelta(seconds=timing.interval_s),
            silence_limit=timedelta(seconds=timing.leader_silence_s),
        )
        self.send(nodelink_pb2.ConnectResponse(heartbeat_timing=frame))

    def close(
        self,
        reason: nodelink_pb2.LinkEnd,
        history_reason: str,
        message: str,
        evidence: str = "",
        *,
        is_transition: bool = True,
        retry_after_s: float = 0,
    ) -> None:
        """Closes the stream with a goodbye frame. Queued frames are dropped, and resent when the agent reconnects.

        Args:
            reason: The reason code sent to the agent.
            history_reason: The reason code for the node's history.
            message: The explanation sent to the agent.
            evidence: The explanation for the node's history. Defaults to `message`.
            is_transition: Whether closing the link affects the node's connectivity mode.
            retry_after_s: How long the agent should wait before reconnecting, or 0 to leave it unspecified.
        """
        if not self.is_open:
            return
        self.end_reason = LinkCloseReason(history_reason, evidence or message, is_transition)
        self._outbox.clear()
        self._goodbye = self._add_fence(build_goodbye(reason, message, retry_after_s))
        if self._task is not None:
            self.on_close(self)

    def finish(self) -> None:
        """Wakes the sender of a closed link, and cancels it if the goodbye frame is not sent in time."""
        self._wake_sender.set()
        if self._task is not None:
            self._cancel_timer = asyncio.get_running_loop().call_later(GOODBYE_GRACE_S, self._task.cancel)

    def mark_disconnected(self, reason: LinkCloseReason) -> None:
        """Marks the link as closed by the agent. No goodbye frame is sent."""
        if self.is_open:
            self.end_reason = reason
            self._wake_sender.set()

    async def frames(self) -> AsyncGenerator[nodelink_pb2.ConnectResponse]:
        """Yields outgoing frames until the link ends. Checks the lease immediately before each frame."""
        self._task = asyncio.current_task()
        try:
            while self.is_open:
                while self.is_open and (frame := self._next_frame()) is not None:
                    if not self._has_lease():
                        reason = nodelink_pb2.LINK_END_NOT_LEADER
                        self.close(reason, "leader_lost", NOT_LEADER_MESSAGE, is_transition=False)
                        break
                    yield frame
                if self.is_open:
                    self._wake_sender.clear()
                    await self._wake_sender.wait()
            if self._goodbye is not None:
                yield self._goodbye
        finally:
            self._task = None
            if self._cancel_timer is not None:
                self._cancel_timer.cancel()

    def _next_frame(self) -> nodelink_pb2.ConnectResponse | None:
        """Returns the next frame that flow control allows, or None. Urgent frames bypass flow control."""
        flow, outbox, now_s = self.flow, self._outbox, time.monotonic()
        if (frame := flow.next_frame(now_s)) is not None:
            return self._add_fence(frame)
        for index, frame in enumerate(outbox):
            if frame.WhichOneof("kind") in _URGENT_KINDS:
                del outbox[index]
                return self._add_fence(frame)
            if flow.has_capacity:
                return self._add_fence(flow.send(outbox.popleft(), now_s))
        return None

    def _add_fence(self, frame: nodelink_pb2.ConnectResponse) -> nodelink_pb2.ConnectResponse:
        """Attaches the leader's fencing information to a frame, unless the frame has no effect on the node."""
        if frame.WhichOneof("kind") not in _UNFENCED_KINDS:
            frame.fence.CopyFrom(self.fence)
        return frame


def build_goodbye(
    reason: nodelink_pb2.LinkEnd, message: str, retry_after_s: float = 0, leader_address: str = ""
) -> nodelink_pb2.ConnectResponse:
    """Builds the goodbye frame that closes a link.

    Args:
        reason: The machine-readable reason.
        message: The explanation for operators.
        retry_after_s: How long the agent should wait before reconnecting, or 0 to leave it unspecified.
        leader_address: The leader's address, if the agent should connect there instead.
    """
    body = nodelink_pb2.LinkGoodbye(reason=reason, message=message, leader_address=leader_address)
    if retry_after_s > 0:
        body.retry_after.FromMilliseconds(int(retry_after_s * 1000))
    return nodelink_pb2.ConnectResponse(goodbye=body)
