"""One agent's stream: the outbox, the fence on the frames, and the end of the stream."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from datetime import timedelta

from controller.auth.identities import ClientIdentity
from controller.fleet.connectivity.timing import Timing
from controller.nodelink.session_states import Session
from souverix.agent.v1 import nodelink_pb2
from souverix.transport.flow import Flow, new_reassembler
from souverix.transport.path import PathEstimate
from souverix.v1.trust_pb2 import InstalledTrust, TrustBundle

#: Frames that may wait for a slow agent: a window of commands, their cancels, and acknowledgements. Above this the link
#: ends. Nothing is lost, because everything is sent again over the next link.
MAX_OUTBOX_FRAMES = 256

#: What is kept of a hello: so many ids of commands, and so much of each id or digest. Real ones are shorter.
MAX_HELD_COMMANDS = 64
MAX_ID_LENGTH = 200

#: Time allowed for the goodbye frame before the stream is cut.
GOODBYE_GRACE_S = 2.0

#: An agent that is still heard this long after it was allowed to leave, besides the way there and back, has stayed.
LEAVES_WITHIN_S = 5.0

#: Largest frame that an agent may send in fragments: its own limit for a frame.
MAX_FRAME_BYTES = 1024 * 1024

#: Small frames that need not wait for a large one, or for room in the window.
_URGENT_KINDS = frozenset(
    {"heartbeat_ack", "heartbeat_timing", "report_ack", "attestation_challenge"}
)

#: Frames without an effect on the node. The fence never changes on a stream, and would only make them larger.
_UNFENCED_KINDS = frozenset({"heartbeat_ack", "fragment", "receipt"})

NOT_LEADER_MESSAGE = "this replica is no longer the leader; try the controller's other addresses"


@dataclass(frozen=True, slots=True)
class End:
    """Why a link ended, for the node's history. `is_transition` is False if the node's connectivity did not change."""

    reason: str
    evidence: str
    is_transition: bool = True


@dataclass(frozen=True, slots=True)
class Newcomer:
    """An agent that wants a link.

    `peer` is its address, `relay` the relay it came through, `certificate` the fingerprint of its certificate, `at_s`
    the time of its call in monotonic seconds.
    """

    peer: str
    relay: str
    certificate: str
    at_s: float


def idle_clock_s() -> float:
    """Returns the time of a clock that stands while this process works.

    A busy controller reads answers late. By this clock, that does not make a node seem far away.
    """
    return time.monotonic() - time.process_time()


class Link:
    """One stream. `has_lease` returns whether the leadership lease is valid. Without it, only goodbyes are sent."""

    def __init__(
        self,
        node: str,
        domain: str,
        source: str,
        run: str,
        session: Session,
        fence: nodelink_pb2.Fence,
        now_s: float,
        has_lease: Callable[[], bool],
        timing: Timing,
    ) -> None:
        self.node = node
        self.domain = domain
        self.source = source
        self.run = run
        self.session = session
        self.fence = fence
        #: The agent's address.
        self.peer = ""
        #: Id of the relay that the agent comes through, or "".
        self.relay = ""
        #: The owner of the certificate that is bound to the agent's key. None without TLS.
        self.certificate_owner: ClientIdentity | None = None
        #: The same, but only if the stream was opened with another certificate, as a relay does. Then the end of this
        #: certificate must be checked separately.
        self.relayed_certificate: ClientIdentity | None = None
        #: The heartbeat interval that the agent was told last.
        self.interval_s = timing.interval_s
        #: Whether the agent can be told the addresses of the replicas.
        self.supports_replicas = False
        #: Whether the agent can be asked for tunnels.
        self.supports_tunnels = False
        #: The node's public key for secrets, as the agent has proved it; b"" for none.
        self.encryption_key = b""
        #: The agent's roots and authorities when it connected; None if it takes no others. And what it was told last.
        self.installed_trust: InstalledTrust | None = None
        self.told_trust: TrustBundle | None = None
        #: Time without a frame after which the link counts as dead, on a fast path.
        self.silence_limit_s = timing.node_silence_s
        #: Until then the link is not dead, because the agent may still keep to an earlier, slower timing.
        self.excused_until_s = now_s
        self.heard_s = now_s
        #: When its last frame came. `heard_s` is also advanced when this process has stalled.
        self.last_frame_s = now_s
        self.flow: Flow[nodelink_pb2.ConnectResponse, nodelink_pb2.ConnectRequest] = Flow(
            nodelink_pb2.ConnectResponse, PathEstimate(), new_reassembler(MAX_FRAME_BYTES)
        )
        #: Whether a frame has come after the welcome. Only then the node is known to be connected.
        self.has_answered = False
        self.on_answer: Callable[[Link], None] = lambda link: None
        #: The shortest round trip of the handshake, by `idle_clock_s`.
        self.handshake_rtt_s = 0.0
        self.rtt_s: float | None = None
        self.backlog_reports = 0
        #: Digest of the desired state that the agent holds: b"" for none, and None if it is not known which.
        self.desired_state: bytes | None = b""
        #: Digest of the successions of pins that the agent holds. None: it takes none.
        self.pin_successions: bytes | None = None
        #: The `upcoming` that the agent was told last, serialized. None: it takes none.
        self.upcoming: bytes | None = None
        #: The content of the desired version depends on the component or the platform in the node's next report.
        self.awaits_report = False
        #: The commands that the agent had when it connected, until the dispatcher knows of them.
        self.held_commands: frozenset[str] = frozenset()
        #: The longest time between two visits of the agent; 0 if it stays connected.
        self.connect_interval_s = 0.0
        #: When it was last allowed to leave, and when it will be back then.
        self.granted_leave: tuple[float, float] | None = None
        #: Whether its desired state, and the need for an attestation, are still to be looked at.
        self.awaits_desired_state = self.awaits_challenge = False
        #: Another agent with the node's key, until it is known which of the two is alive.
        self.challenger: Newcomer | None = None
        #: Set once, by the first of these: the agent leaves, the stream breaks, or the controller ends it.
        self.end_reason: End | None = None
        #: Saves what the node's next link needs. Called before the next link opens, which can be before this stream has
        #: ended.
        self.hand_over: Callable[[], None] = lambda: None
        self._opened_s = now_s
        self._welcomed_s = idle_clock_s()
        self._has_lease = has_lease
        self._outbox: deque[nodelink_pb2.ConnectResponse] = deque()
        self._goodbye: nodelink_pb2.ConnectResponse | None = None
        self._to_send = asyncio.Event()
        self._task: asyncio.Task[object] | None = None
        self._cancel_timer: asyncio.TimerHandle | None = None

    @property
    def is_open(self) -> bool:
        """Returns whether frames can still be sent and received."""
        return self.end_reason is None

    @property
    def allowed_silence_s(self) -> float:
        """Time without a frame after which the link counts as dead, on its path."""
        return self.flow.silence_limit_s(self.silence_limit_s)

    def receive(self, frame: nodelink_pb2.ConnectRequest) -> nodelink_pb2.ConnectRequest | None:
        """Returns an authenticated frame with all its content, or None if there is none yet. Raises `FragmentError`."""
        whole = self.flow.receive(frame, self.heard_s)
        if whole is None or frame.position:
            self._to_send.set()
        return whole

    def heard(self, now_s: float) -> None:
        """Notes that a frame has come from the agent."""
        self.heard_s = self.last_frame_s = now_s
        if not self.has_answered and self.is_open:
            self.has_answered = True
            rtt_s = min(self.handshake_rtt_s, idle_clock_s() - self._welcomed_s)
            self.handshake_rtt_s = max(0.0, rtt_s)
            self.on_answer(self)

    def return_s(self) -> float | None:
        """Returns when the agent will be back, if it has left as it was allowed to; otherwise None."""
        if self.granted_leave is None:
            return None
        granted_s, return_s = self.granted_leave
        has_stayed = self.heard_s - granted_s > LEAVES_WITHIN_S + 2 * (
            self.rtt_s or self.handshake_rtt_s
        )
        return None if has_stayed else return_s

    def has_completed_visit(self) -> bool:
        """Tells whether the link has ended because the agent left as it was allowed to, and will be back."""
        ended = self.end_reason
        if ended is None or not ended.is_transition or ended.reason == "agent_stopped":
            return False
        return self.return_s() is not None

    def note_held(self, hello: nodelink_pb2.AgentHello) -> None:
        """Notes what the agent holds already, so that it is not sent again."""
        held = hello.held_commands[:MAX_HELD_COMMANDS]
        self.held_commands = frozenset(each[:MAX_ID_LENGTH] for each in held)
        digest = hello.desired_state_digest[:MAX_ID_LENGTH]
        self.desired_state = (digest or None) if hello.has_desired_state else b""
        self.upcoming = b"" if hello.supports_upcoming else None
        if hello.HasField("pin_successions_digest"):
            self.pin_successions = hello.pin_successions_digest[:MAX_ID_LENGTH]

    def send(self, frame: nodelink_pb2.ConnectResponse) -> bool:
        """Queues a frame. Returns False if the link has ended, or ends now because the agent reads too slowly."""
        if not self.is_open:
            return False
        if len(self._outbox) >= MAX_OUTBOX_FRAMES:
            message = f"{MAX_OUTBOX_FRAMES} frames wait: the agent reads too slowly"
            self.end(nodelink_pb2.LINK_END_UNSPECIFIED, "too_slow", message)
            return False
        if frame.HasField("command") or frame.heartbeat_ack.nonce:
            frame.link_age.FromMilliseconds(int((time.monotonic() - self._opened_s) * 1000))
        self._outbox.append(frame)
        self._to_send.set()
        return True

    def retime(self, timing: Timing, now_s: float) -> None:
        """Tells the agent a timing. It answers with a heartbeat."""
        if timing.node_silence_s < self.silence_limit_s:
            self.excused_until_s = max(self.excused_until_s, now_s + self.silence_limit_s)
        self.interval_s, self.silence_limit_s = timing.interval_s, timing.node_silence_s
        frame = nodelink_pb2.HeartbeatTiming(
            heartbeat_interval=timedelta(seconds=timing.interval_s),
            silence_limit=timedelta(seconds=timing.leader_silence_s),
        )
        self.send(nodelink_pb2.ConnectResponse(heartbeat_timing=frame))

    def end(
        self,
        reason: nodelink_pb2.LinkEnd,
        why: str,
        message: str,
        evidence: str = "",
        *,
        is_transition: bool = True,
        retry_after_s: float = 0,
    ) -> None:
        """Ends the stream with a goodbye. Drops the waiting frames; they are repeated over the next link.

        The node's history tells `why`, and `evidence` in place of the message if there is any.
        """
        if not self.is_open:
            return
        self.end_reason = End(why, evidence or message, is_transition)
        self._outbox.clear()
        self._goodbye = self._fenced(goodbye(reason, message, retry_after_s))
        self._to_send.set()
        if self._task is not None:
            self._cancel_timer = asyncio.get_running_loop().call_later(
                GOODBYE_GRACE_S, self._task.cancel
            )

    def left(self, end: End) -> None:
        """Notes that the agent has gone. No goodbye is sent."""
        if self.is_open:
            self.end_reason = end
            self._to_send.set()

    async def frames(self) -> AsyncGenerator[nodelink_pb2.ConnectResponse, None]:
        """Yields outgoing frames until the link ends. Checks the lease immediately before each frame."""
        self._task = asyncio.current_task()
        try:
            while self.is_open:
                while self.is_open and (frame := self._next_frame()) is not None:
                    if not self._has_lease():
                        reason = nodelink_pb2.LINK_END_NOT_LEADER
                        self.end(reason, "leader_lost", NOT_LEADER_MESSAGE, is_transition=False)
                        break
                    yield frame
                if self.is_open:
                    self._to_send.clear()
                    await self._to_send.wait()
            if self._goodbye is not None:
                yield self._goodbye
        finally:
            if self._cancel_timer is not None:
                self._cancel_timer.cancel()

    def _next_frame(self) -> nodelink_pb2.ConnectResponse | None:
        flow, outbox, now_s = self.flow, self._outbox, time.monotonic()
        if (frame := flow.next_frame(now_s)) is not None:
            return self._fenced(frame)
        for at, frame in enumerate(outbox):
            if frame.WhichOneof("kind") in _URGENT_KINDS:
                del outbox[at]
                return self._fenced(frame)
            if flow.has_room:
                return self._fenced(flow.send(outbox.popleft(), now_s))
        return None

    def _fenced(self, frame: nodelink_pb2.ConnectResponse) -> nodelink_pb2.ConnectResponse:
        if frame.WhichOneof("kind") not in _UNFENCED_KINDS:
            frame.fence.CopyFrom(self.fence)
        return frame


def goodbye(
    reason: nodelink_pb2.LinkEnd, message: str, retry_after_s: float = 0, leader_address: str = ""
) -> nodelink_pb2.ConnectResponse:
    """Returns the frame that ends a link."""
    body = nodelink_pb2.LinkGoodbye(reason=reason, message=message, leader_address=leader_address)
    if retry_after_s > 0:
        body.retry_after.FromMilliseconds(int(retry_after_s * 1000))
    return nodelink_pb2.ConnectResponse(goodbye=body)
