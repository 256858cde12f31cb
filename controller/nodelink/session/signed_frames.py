"""Verifies frames that come through a relay. The agent must sign those that take effect in the log.

An attestation statement is signed with a key that it names itself, and this key is trusted on first use. Without the
agent's signature, a relay could forge one. Heartbeats are not signed: the relay collects them, and it could always
claim that a node is silent. Chunks of values are named by their digests. A backlog is signed at its end, but its parts
are signed here too: otherwise a relay could damage one or leave one out, and the node would be quarantined for it.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from controller.nodelink.reports import ProtocolBroken
from federation.events.chain import Verifier
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import SIGNED_KINDS, signed_frame_message


class SignedFrames:
    """Verifies the frames of one agent behind a relay, by its key and the token of its session."""

    def __init__(self, verifier: Verifier, public_key: bytes, token: bytes) -> None:
        self._verifier = verifier
        self._public_key = public_key
        self._token = token
        self._count = 0

    def opened(self, request: nodelink_pb2.ConnectRequest) -> nodelink_pb2.ConnectRequest | None:
        """Returns the frame without its signature, or None for a repeat.

        Raises `ProtocolBroken` if the signature is missing or wrong, or if a frame before this one is missing.
        """
        kind = request.WhichOneof("kind")
        if kind in SIGNED_KINDS:
            raise ProtocolBroken(f"a {kind} came through a relay unsigned")
        if kind != "signed":
            return request
        signed = request.signed
        message = signed_frame_message(self._token, signed.number, signed.frame)
        if not self._verifier.verify(self._public_key, message, signed.signature):
            raise ProtocolBroken("a relayed frame has an invalid signature")
        if signed.number <= self._count:
            return None
        self._count += 1
        if signed.number != self._count:
            raise ProtocolBroken(f"signed frame {signed.number} came in place of {self._count}")
        try:
            frame = nodelink_pb2.ConnectRequest.FromString(signed.frame)
        except DecodeError as error:
            raise ProtocolBroken("a signed frame cannot be parsed") from error
        if frame.WhichOneof("kind") not in SIGNED_KINDS:
            kinds = ", ".join(sorted(SIGNED_KINDS))
            raise ProtocolBroken(f"a frame was signed that is none of {kinds}")
        return frame
