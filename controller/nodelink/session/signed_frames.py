"""Verifies relayed frames. The agent must sign every frame that affects the event log.

- Attestation statements are signed, because their own key is trusted on first use and a relay could forge one.
- Replay chunks are signed in addition to the signature at the end of the backlog. Otherwise a relay could corrupt or
  drop a chunk and get the node quarantined.
- Heartbeats are not signed. The relay aggregates them, and can always make a node appear offline.
- Blob chunks are not signed, because they are content-addressed.
"""

from google.protobuf.message import DecodeError

from controller.nodelink.reports import LinkProtocolError
from federation.events.chain import Verifier
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import SIGNED_KINDS, build_signed_frame_message


class SignedFrameVerifier:
    """Verifies the frames of one relayed agent against its public key and session token."""

    def __init__(self, verifier: Verifier, public_key: bytes, token: bytes) -> None:
        self._verifier = verifier
        self._public_key = public_key
        self._token = token
        self._count = 0

    def unwrap(self, request: nodelink_pb2.ConnectRequest) -> nodelink_pb2.ConnectRequest | None:
        """Verifies a frame and returns its content, or None if the frame is a duplicate.

        Raises:
            LinkProtocolError: If the signature is missing or invalid, or an earlier frame is missing.
        """
        kind = request.WhichOneof("kind")
        if kind in SIGNED_KINDS:
            raise LinkProtocolError(f"relayed {kind} frame is unsigned")
        if kind != "signed":
            return request
        signed_frame = request.signed
        message = build_signed_frame_message(self._token, signed_frame.number, signed_frame.frame)
        if not self._verifier.verify(self._public_key, message, signed_frame.signature):
            raise LinkProtocolError("a relayed frame has an invalid signature")
        if signed_frame.number <= self._count:
            return None
        self._count += 1
        if signed_frame.number != self._count:
            raise LinkProtocolError(
                f"signed frame is out of sequence: expected {self._count}, got {signed_frame.number}"
            )
        try:
            frame = nodelink_pb2.ConnectRequest.FromString(signed_frame.frame)
        except DecodeError as error:
            raise LinkProtocolError("failed to parse signed frame") from error
        if frame.WhichOneof("kind") not in SIGNED_KINDS:
            kinds = ", ".join(sorted(SIGNED_KINDS))
            raise LinkProtocolError(f"signed frame has an unexpected type: must be one of {kinds}")
        return frame
