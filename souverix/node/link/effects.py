"""Outputs of the link state machine: effects for its driver to execute, and permissions to send frames."""

from dataclasses import dataclass

from souverix.agent.v1 import nodelink_pb2
from souverix.node.link.link_states import LinkTrigger

#: `LinkClosed.detail` when the agent reconnects in order to present its new certificate.
CERTIFICATE_RENEWED = "the certificate was renewed"


@dataclass(frozen=True, slots=True)
class Dial:
    """Effect: open a stream to this address."""

    address: str


@dataclass(frozen=True, slots=True)
class StoreFence:
    """Effect: persist this fence before executing any later effect."""

    fence: nodelink_pb2.Fence


@dataclass(frozen=True, slots=True)
class FrameAccepted:
    """Effect: act on this frame from the controller. If it has deadlines, `delay_s` bounds its transit time."""

    frame: nodelink_pb2.ConnectResponse
    delay_s: float = 0.0


@dataclass(frozen=True, slots=True)
class LinkClosed:
    """Effect: close the stream. `was_established` is true if the controller had sent a welcome."""

    address: str
    trigger: LinkTrigger
    detail: str
    was_established: bool

    @property
    def may_be_certificate_error(self) -> bool:
        """Whether either side may have rejected a certificate. TLS failures do not report a reason.

        A stale fence counts too, because a newer CA chain resets the fence.
        """
        is_rejected = self.detail.startswith("LINK_END_IDENTITY")
        return is_rejected or self.trigger in (
            LinkTrigger.STREAM_ENDED,
            LinkTrigger.NOT_AUTHENTIC,
            LinkTrigger.STALE_FENCE,
        )


Effect = Dial | StoreFence | FrameAccepted | LinkClosed


@dataclass(frozen=True, slots=True)
class SendHello:
    """Permission: send the hello, which identifies the node."""


@dataclass(frozen=True, slots=True)
class SendProof:
    """Permission: prove possession of the agent key to this controller."""

    controller: str
    nonce: bytes


@dataclass(frozen=True, slots=True)
class SendReplayChunk:
    """Permission: send the next backlog chunk, of about `max_bytes`."""

    max_bytes: int


@dataclass(frozen=True, slots=True)
class SendHeartbeat:
    """Permission: send a heartbeat. `rtt_s` is the last measured round-trip time, or None if there is none yet.

    A heartbeat with a `nonce` must be answered by the controller itself rather than a relay.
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
    """Permission: send the attestation statement for the challenge with this nonce."""

    nonce: bytes


@dataclass(frozen=True, slots=True)
class SendReport:
    """Permission: send the first report with a sequence number greater than `after`."""

    after: int


@dataclass(frozen=True, slots=True)
class SendChunk:
    """Permission: send the chunk with this digest."""

    digest: str


@dataclass(frozen=True, slots=True)
class SendLeaveRequest:
    """Permission: request to close a scheduled connection and reconnect after `pause_s` seconds."""

    pause_s: float


@dataclass(frozen=True, slots=True)
class SendGoodbye:
    """Permission: send a goodbye."""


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
