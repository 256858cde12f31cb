"""The exchange by which a controller becomes a child: over the network, or as two files that somebody carries."""

from __future__ import annotations

import base64
from typing import IO, Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.message import DecodeError

from souverix.agent.v1 import join_pb2
from souverix.join.errors import JoinRefused
from souverix.join.listener import VerifiedController, answer_of, ask_issuer
from souverix.join.token import MAX_FILE_CHARACTERS, Token, find_token
from souverix.trust.certificates import parse_der
from souverix.trust.errors import TrustError
from souverix.trust.keys import TlsKey
from souverix.v1 import enrollment_pb2

#: What a file of `souverix-controller join --request-out` has.
Request = join_pb2.JoinControllerRequest | join_pb2.JoinReplicaRequest

#: What the signed bytes begin with, so that the signature counts for nothing else.
CONTEXT = b"souverix child grant v1\0"

#: Longest answer that is read. The enrollment listener sends no more.
MAX_ANSWER_BYTES = 64 * 1024

_ALGORITHM = ec.ECDSA(hashes.SHA256())


def signed(grant: join_pb2.ChildGrant, key: TlsKey) -> join_pb2.JoinControllerResponse:
    """Returns the answer to a child, signed with the key of the parent's authority."""
    encoded = grant.SerializeToString()
    return join_pb2.JoinControllerResponse(
        grant=encoded, signature=key.sign(CONTEXT + encoded, _ALGORITHM)
    )


def grant_in(answer: bytes) -> join_pb2.ChildGrant:
    """Returns the grant of an encoded answer, if its second certificate has signed it. Raises `JoinRefused`.

    The caller must verify the certificates.
    """
    try:
        reply = join_pb2.JoinControllerResponse.FromString(answer)
        grant = join_pb2.ChildGrant.FromString(reply.grant)
        key = parse_der(grant.certificates[1]).public_key()
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(reply.signature, CONTEXT + reply.grant, _ALGORITHM)
            return grant
    except (DecodeError, IndexError, TrustError, InvalidSignature):
        pass
    raise JoinRefused("the answer is damaged, or not signed by the parent's authority")


async def ask_parent(token: Token, request: join_pb2.JoinControllerRequest, wait_s: float) -> bytes:
    """Returns the encoded answer of the parent. Raises `JoinRefused`, `JoinUnavailable`."""

    async def ask(verified: VerifiedController, stub: Any) -> bytes:
        reply = await answer_of(verified.route, stub.JoinController, request)
        return bytes(reply.SerializeToString())

    return await ask_issuer(token, ask, wait_s)


def request_text(token: Token, request: Request) -> str:
    """Returns the content of a request's file. It has the token, and so is secret."""
    return f"{token.text}\n{base64.b64encode(request.SerializeToString()).decode()}\n"


def read_request(file: IO[str]) -> tuple[Token, Request]:
    """Reads what `request_text` has returned. Raises `JoinRefused`."""
    first, _, second = file.read(2 * MAX_FILE_CHARACTERS).partition("\n")
    try:
        if (token := find_token(first)) is not None:
            is_replica = token.details.kind == enrollment_pb2.ENROLLMENT_KIND_REPLICA
            request = (
                join_pb2.JoinReplicaRequest() if is_replica else join_pb2.JoinControllerRequest()
            )
            request.ParseFromString(base64.b64decode(second))
            if request.token == token.secret:
                return token, request
    except (ValueError, DecodeError):
        pass
    raise JoinRefused("the file is no request that `souverix-controller join --request-out` wrote")
