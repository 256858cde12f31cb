"""What the link tells its driver: effects to carry out, and permissions to send."""

from __future__ import annotations

from dataclasses import dataclass

from souverix.agent.v1 import nodelink_pb2
from souverix.node.link.link_states import Trigger

#: `LinkClosed.detail` when the agent reconnects in order to present its new certificate.
CERTIFICATE_RENEWED = "the certificate was renewed"


@dataclass(frozen=True, slots=True)
class Dial:
    """Effect: open a stream to this address."""

    address: str


@dataclass(frozen=True, slots=True)
class StoreFence:
    """Effect: store this fence durably before any later effect is carried out."""

    fence: nodelink_pb2.Fence


@dataclass(frozen=True, slots=True)
class FrameAccepted:
    """Effect: do what this frame of the controller says. A command was under way for at most `delay_s`."""

    frame: nodelink_pb2.ConnectResponse
    delay_s: float = 0.0


@dataclass(frozen=True, slots=True)
class LinkClosed:
    """Effect: close the stream. `was_established` is true if the controller had welcomed us."""

    address: str
    trigger: Trigger
    detail: str
    was_established: bool

    @property
    def may_be_refusal(self) -> bool:
        """Whether a certificate, ours or the other side's, may be the cause. TLS gives no reason."""
        is_refused = self.detail.startswith("LINK_END_IDENTITY")
        return is_refused or self.trigger in (Trigger.STREAM_ENDED, Trigger.NOT_AUTHENTIC)


Effect = Dial | StoreFence | FrameAccepted | LinkClosed


@dataclass(frozen=True, slots=True)
class SendHello:
    """Permission: send the hello, which identifies the node."""


@dataclass(frozen=True, slots=True)
class SendProof:
    """Permission: prove to this controller that we hold the node's key."""

    controller: str
    nonce: bytes


@dataclass(frozen=True, slots=True)
class SendReplayChunk:
    """Permission: send the next part of the backlog, of about `max_bytes`."""

    max_bytes: int


@dataclass(frozen=True, slots=True)
class SendHeartbeat:
    """Permission: send a heartbeat. `rtt_s` is the last measured round trip; None before the first.

    With a `nonce`, it asks the controller itself to answer.
    """

    ping_ms: int
    rtt_s: float | None
    nonce: bytes = b""


@dataclass(frozen=True, slots=True)
class SendResult:
    """Permission: send the recorded result of this command."""

    command_id: str


@dataclass(frozen=True, slots=True)
class SendAttestation:
    """Permission: send the statement for the challenge with this nonce."""

    nonce: bytes


@dataclass(frozen=True, slots=True)
class SendReport:
    """Permission: send the first report numbered above `after`."""

    after: int


@dataclass(frozen=True, slots=True)
class SendChunk:
    """Permission: send the chunk with this digest."""

    digest: str


@dataclass(frozen=True, slots=True)
class SendLeaveRequest:
    """Permission: ask whether the visit can end. The agent would be back after `pause_s`."""

    pause_s: float


@dataclass(frozen=True, slots=True)
class SendGoodbye:
    """Permission: say goodbye."""


Send = (
    SendHello
    | SendProof
    | SendHeartbeat
    | SendReplayChunk
    | SendResult
    | SendAttestation
    | SendReport
    | SendChunk
    | SendLeaveRequest
    | SendGoodbye
)
