"""The protocol for joining a host to a controller as a new replica. The response is an encrypted backup."""

import asyncio
from typing import Any, BinaryIO

import grpc.aio

from souverix.agent.v1 import join_pb2
from souverix.join.errors import JoinUnavailable
from souverix.join.listener import CALL_TIMEOUT_S, VerifiedController, call_token_issuer, to_join_error
from souverix.join.token import Token


async def download_replica_backup(
    token: Token, request: join_pb2.JoinReplicaRequest, output: BinaryIO, wait_s: float
) -> None:
    """Sends a replica join request to the leader and saves the encrypted backup that it returns.

    Args:
        token: The replica join token, which also locates the leader.
        request: The join request.
        output: The file to write. It is truncated before each attempt.
        wait_s: How long to retry while no leader is available, in seconds.

    Raises `JoinRejected`, `JoinUnavailable`, `OSError`.
    """

    async def download(verified_controller: VerifiedController, stub: Any) -> None:
        output.seek(0)
        output.truncate()
        call = stub.JoinReplica(request)
        try:
            # A backup can be arbitrarily large, so the timeout applies to each message.
            while (reply := await asyncio.wait_for(call.read(), CALL_TIMEOUT_S)) != grpc.aio.EOF:
                output.write(reply.data)
        except grpc.aio.AioRpcError as error:
            raise to_join_error(verified_controller.route, error) from error
        except TimeoutError as error:
            raise JoinUnavailable(f"{verified_controller.route}: the backup download stalled") from error
        output.flush()

    await call_token_issuer(token, download, wait_s)
