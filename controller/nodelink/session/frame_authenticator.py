"""Authenticates outgoing frames, so that an agent can detect frames that a relay has forged or modified."""

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from controller.nodelink.handshake import REJECTED_RETRY_S, ConnectionRejected
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.certificates import to_der
from souverix.trust.controller_proofs import FrameTags, challenge_message
from souverix.trust.files import Credentials
from souverix.trust.keys import sign_with_tls_key

Response = nodelink_pb2.ConnectResponse


class FrameAuthenticator:
    """Authenticates the frames of one stream, in send order. `challenge` is the stream's first authenticated frame."""

    def __init__(self, credentials: Credentials, hello: nodelink_pb2.AgentHello, challenge: Response) -> None:
        """Completes the key exchange and signs the challenge.

        Raises:
            ConnectionRejected: If the hello frame has no usable exchange key.
        """
        own_key = X25519PrivateKey.generate()
        answer = nodelink_pb2.Challenge(hello=hello, exchange_key=own_key.public_key().public_bytes_raw())
        challenge_frame = Response(challenge=answer)
        challenge_frame.MergeFrom(challenge)
        encoded_frame = challenge_frame.SerializeToString()
        try:
            self._tags = FrameTags(own_key, hello.exchange_key, encoded_frame)
        except ValueError as error:
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_PROTOCOL_ERROR, "exchange_key is not an X25519 key", REJECTED_RETRY_S
            ) from error
        authenticated_frame = nodelink_pb2.AuthenticatedFrame(
            frame=encoded_frame,
            proof=sign_with_tls_key(credentials.key, challenge_message(encoded_frame)),
            certificates=[
                to_der(certificate) for certificate in credentials.certificates if certificate not in credentials.roots
            ],
        )
        self.challenge = Response(authenticated=authenticated_frame)

    def authenticate(self, frame: Response) -> Response:
        """Adds an authentication tag to a frame. Frame types that a relay may generate itself are returned
        unchanged.
        """
        kind = frame.WhichOneof("kind")
        if kind == "goodbye" or (kind == "heartbeat_ack" and not frame.heartbeat_ack.nonce):
            return frame
        encoded_frame = frame.SerializeToString()
        return Response(
            authenticated=nodelink_pb2.AuthenticatedFrame(frame=encoded_frame, proof=self._tags.next_tag(encoded_frame))
        )
