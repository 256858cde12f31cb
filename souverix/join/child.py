"""The protocol for joining a controller to its parent, over the network or with a request file and a response file."""

import base64
from typing import IO, Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.message import DecodeError

from souverix.agent.v1 import join_pb2
from souverix.join.errors import JoinRejected
from souverix.join.listener import VerifiedController, call_join_method, call_token_issuer
from souverix.join.token import Token, find_token, read_token_file
from souverix.trust.certificates import parse_der
from souverix.trust.errors import TrustError
from souverix.trust.keys import TlsKey
from souverix.v1 import enrollment_pb2

#: The request in a file written by `souverix-controller join --request-out`.
JoinRequest = join_pb2.JoinControllerRequest | join_pb2.JoinReplicaRequest

#: Domain separation prefix, which prevents the signature from being valid for any other purpose.
SIGNATURE_CONTEXT = b"souverix child grant v1\0"

#: Maximum response size. The enrollment listener never sends more.
MAX_RESPONSE_BYTES = 64 * 1024

_ALGORITHM = ec.ECDSA(hashes.SHA256())


def sign_grant(grant: join_pb2.ChildGrant, key: TlsKey) -> join_pb2.JoinControllerResponse:
    """Returns the join response for a child controller, signed with the parent's CA key."""
    grant_bytes = grant.SerializeToString()
    return join_pb2.JoinControllerResponse(
        grant=grant_bytes, signature=key.sign(SIGNATURE_CONTEXT + grant_bytes, _ALGORITHM)
    )


def parse_grant(response: bytes) -> join_pb2.ChildGrant:
    """Parses a join response and returns its grant. Raises `JoinRejected`.

    Checks that the grant is signed by its second certificate, the parent's CA. The caller must verify the certificate
    chain.
    """
    try:
        reply = join_pb2.JoinControllerResponse.FromString(response)
        grant = join_pb2.ChildGrant.FromString(reply.grant)
        key = parse_der(grant.certificates[1]).public_key()
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(reply.signature, SIGNATURE_CONTEXT + reply.grant, _ALGORITHM)
            return grant
    except DecodeError, IndexError, TrustError, InvalidSignature:
        pass
    raise JoinRejected("the join response is corrupt or was not signed by the parent's CA")


async def request_child_grant(token: Token, request: join_pb2.JoinControllerRequest, wait_s: float) -> bytes:
    """Sends a join request to the parent and returns the serialized response. Raises `JoinRejected`,
    `JoinUnavailable`.
    """

    async def send_request(verified_controller: VerifiedController, stub: Any) -> bytes:
        reply = await call_join_method(verified_controller.route, stub.JoinController, request)
        return bytes(reply.SerializeToString())

    return await call_token_issuer(token, send_request, wait_s)


def format_request_file(token: Token, request: JoinRequest) -> str:
    """Returns the content of a join request file. The content includes the token and must be kept secret."""
    return f"{token.text}\n{base64.b64encode(request.SerializeToString()).decode()}\n"


def read_request(file: IO[bytes]) -> tuple[Token, JoinRequest]:
    """Parses a join request file created with `format_request_file`. Raises `JoinRejected`."""
    token_line, _, request_line = read_token_file(file).partition("\n")
    try:
        if (token := find_token(token_line)) is not None:
            is_replica = token.details.kind == enrollment_pb2.ENROLLMENT_KIND_REPLICA
            request = join_pb2.JoinReplicaRequest() if is_replica else join_pb2.JoinControllerRequest()
            request.ParseFromString(base64.b64decode(request_line))
            if request.token == token.secret:
                return token, request
    except ValueError, DecodeError:
        pass
    raise JoinRejected("invalid join request file; create one with `souverix-controller join --request-out`")
