"""Verifies that the frames on a stream come from the node's controller. The agent acts only on verified frames.

TLS alone is not enough, because the stream's peer may be any relay in the domain, even a revoked one.
"""

import hmac
from datetime import UTC, datetime

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from google.protobuf.message import DecodeError

from souverix.agent.v1 import nodelink_pb2
from souverix.node.errors import NotAuthentic
from souverix.trust.anchors import get_ca_refs
from souverix.trust.certificates import MAX_CHAIN_LENGTH, Chain, ca_domain_path, parse_der, verify_chain
from souverix.trust.controller_proofs import FrameTags, challenge_message
from souverix.trust.errors import CertificateRejected
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.trust.keys import is_signed_by_tls_key

Response = nodelink_pb2.ConnectResponse


class Authenticator:
    """Verifies the frames of one stream in order. The node's `credentials` provide the domain and the root CAs."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._own_key = X25519PrivateKey.generate()
        self._hello: bytes | None = None
        self._tags: FrameTags | None = None

    def add_exchange_key(self, hello: nodelink_pb2.AgentHello) -> None:
        """Adds this stream's key exchange public key to the hello message, and saves the message for verifying the
        reply.
        """
        hello.exchange_key = self._own_key.public_key().public_bytes_raw()
        self._hello = hello.SerializeToString(deterministic=True)

    def open(self, frame: Response) -> Response:
        """Verifies a frame and returns its trusted content. Raises NotAuthentic, after which the stream must be
        closed.
        """
        match frame.WhichOneof("kind"):
            case "authenticated":
                return self._verify_frame(frame.authenticated)
            # A relay may originate these frames. Copy only the fields that it is allowed to set.
            case "heartbeat_ack":
                return Response(heartbeat_ack={"ping_ms": frame.heartbeat_ack.ping_ms})
            case "goodbye":
                return Response(goodbye=frame.goodbye)
            case "custody_offer":
                return Response(custody_offer={})
            case kind:
                raise NotAuthentic(f"received an unauthenticated frame of kind {kind or 'unknown'}")

    def _verify_frame(self, authenticated_frame: nodelink_pb2.AuthenticatedFrame) -> Response:
        """Verifies a frame's signature (first frame) or authentication tag (later frames), and returns its content."""
        if self._tags is None:
            return self._verify_challenge(authenticated_frame)
        if not hmac.compare_digest(authenticated_frame.proof, self._tags.next_tag(authenticated_frame.frame)):
            raise NotAuthentic("invalid authentication tag: a frame was forged, modified, dropped or reordered")
        return _parse_frame(authenticated_frame.frame)

    def _verify_challenge(self, authenticated_frame: nodelink_pb2.AuthenticatedFrame) -> Response:
        chain = self._verify_controller_chain(authenticated_frame)
        message = challenge_message(authenticated_frame.frame)
        if not is_signed_by_tls_key(chain.leaf.public_key(), message, authenticated_frame.proof):
            raise NotAuthentic(f"the challenge is not signed by {chain.identity.principal}")
        frame = _parse_frame(authenticated_frame.frame)
        if frame.challenge.hello.SerializeToString(deterministic=True) != self._hello:
            raise NotAuthentic("the controller's challenge does not match the hello message that this agent sent")
        if frame.fence.controller != chain.identity.name:
            raise NotAuthentic(f"{chain.identity.principal} presented another controller's fencing token")
        try:
            self._tags = FrameTags(self._own_key, frame.challenge.exchange_key, authenticated_frame.frame)
        except ValueError as error:
            raise NotAuthentic("the challenge has no valid X25519 key") from error
        return frame

    def _verify_controller_chain(self, authenticated_frame: nodelink_pb2.AuthenticatedFrame) -> Chain:
        """Verifies that the frame's certificate chain belongs to the node's domain controller, and returns
        the chain.
        """
        credentials = self._credentials
        try:
            presented_certificates = [
                parse_der(der) for der in authenticated_frame.certificates[: MAX_CHAIN_LENGTH + 1]
            ]
            # Tolerate a slow local clock: an issued certificate proves that its start time has passed.
            now = max([datetime.now(UTC), *(cert.not_valid_before_utc for cert in presented_certificates)])
            chain = verify_chain(presented_certificates, credentials.roots, now)
            credentials.pins.require(get_ca_refs(chain.certificates[1:]))
        except CertificateRejected as error:
            raise NotAuthentic(f"invalid certificate in the challenge: {error}") from error
        # Compare the full path, because any CA can create a child domain with the same name as ours.
        path = ca_domain_path(credentials.ca_chain)
        if chain.identity.kind is not Kind.CONTROLLER or chain.path != path:
            raise NotAuthentic(
                f"the challenge came from {chain.identity.principal} of {' > '.join(chain.path)}, not "
                f"from the controller of {' > '.join(path)}"
            )
        return chain


def _parse_frame(frame_bytes: bytes) -> Response:
    try:
        return Response.FromString(frame_bytes)
    except DecodeError as error:
        raise NotAuthentic("cannot parse an authenticated frame") from error
