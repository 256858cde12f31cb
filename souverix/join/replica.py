"""The exchange by which a host becomes a replica of a controller. The answer is an encrypted backup."""

from __future__ import annotations

import asyncio
from typing import Any, BinaryIO

import grpc.aio

from souverix.agent.v1 import join_pb2
from souverix.join.errors import JoinUnavailable
from souverix.join.listener import CALL_TIMEOUT_S, VerifiedController, ask_issuer, failure_of
from souverix.join.token import Token


async def ask_leader(
    token: Token, request: join_pb2.JoinReplicaRequest, answer: BinaryIO, wait_s: float
) -> None:
    """Writes the answer of the leader to a file. Raises `JoinRefused`, `JoinUnavailable`, `OSError`."""

    async def ask(verified: VerifiedController, stub: Any) -> None:
        answer.seek(0)
        answer.truncate()
        call = stub.JoinReplica(request)
        try:
            # A backup has any size, so only silence has a limit.
            while (reply := await asyncio.wait_for(call.read(), CALL_TIMEOUT_S)) != grpc.aio.EOF:
                answer.write(reply.data)
        except grpc.aio.AioRpcError as error:
            raise failure_of(verified.route, error) from error
        except TimeoutError as error:
            raise JoinUnavailable(f"{verified.route}: the backup does not go on") from error
        answer.flush()

    await ask_issuer(token, ask, wait_s)
