"""Downloads a payload from a controller or a relay, over gRPC."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from typing import Any

import grpc
import grpc.aio

from souverix.dial.dialer import Connection, Dialer, Unreachable
from souverix.dial.limits import chunk_bytes
from souverix.payloads.delta_codec import MAX_BYTES
from souverix.payloads.errors import (
    NoRoom,
    PayloadAbsent,
    PayloadDamaged,
    PayloadError,
    PayloadUnavailable,
)
from souverix.payloads.files import PIECE_BYTES, Piece, Pieces, is_digest
from souverix.payloads.link_limits import NO_LIMITS, LinkLimits
from souverix.payloads.pacing import ReceiveWindow
from souverix.trust.channels import ClientTls
from souverix.v1 import payload_pb2, payload_pb2_grpc

#: Opens the stream of a payload (its digest) from an offset on. The first piece tells the size. Raises `PayloadError`.
Source = Callable[[str, int], Pieces]

#: Names a delta to a payload (its digest) from one of some bases. None: there is none. Raises `PayloadUnavailable`.
FindDelta = Callable[[str, Sequence[str]], Awaitable[payload_pb2.Delta | None]]

#: Longest wait for a delta to be named, in seconds. A controller far above may have to make it, after others.
FIND_TIMEOUT_S = 300.0

OPTIONS = (
    ("grpc.max_receive_message_length", 1024 * 1024),
    # Notices a dead server. A server that waits for its own parent may be silent for a long time.
    ("grpc.keepalive_time_ms", 10_000),
)

#: An unpaced download must not run far ahead of a reader that rests: the link would carry more than it may.
_LIMITED_OPTIONS = (*OPTIONS, ("grpc.http2.lookahead_bytes", 64 * 1024))

_ERRORS: dict[grpc.StatusCode, type[PayloadError]] = {
    error.code: error for error in (PayloadAbsent, PayloadDamaged, NoRoom)
}


async def download(
    addresses: Sequence[str],
    tls: Callable[[], ClientTls | None],
    digest: str,
    offset: int,
    limits: LinkLimits = NO_LIMITS,
) -> Pieces:
    """Yields a payload from an offset on. The replicas at the addresses are tried in turn.

    `limits` are those of the link; `limited_link` keeps to them. After an interruption, the download continues. It
    fails once nothing arrives from any address. Raises `PayloadError`.
    """
    options = OPTIONS if limits == NO_LIMITS else _LIMITED_OPTIONS
    async with Dialer(options) as dialer:
        failures = list[PayloadError]()
        while True:
            began = offset
            try:
                connection = await dialer.open(addresses, tls())
            except Unreachable as error:
                failures.append(PayloadUnavailable(str(error)))
                break
            route = connection.route
            try:
                async with aclosing(_messages(connection, digest, offset, limits)) as messages:
                    async for message in messages:
                        piece = Piece(message.offset, message.data, message.size_bytes)
                        if piece.offset != offset:
                            raise PayloadDamaged(f"{route} left out a part of {digest}")
                        offset += len(piece.data)
                        yield piece
                return
            except grpc.aio.AioRpcError as error:
                failure = _ERRORS.get(error.code(), PayloadUnavailable)
                failures.append(failure(f"{route}: {error.details()}"))
            finally:
                await connection.close()
            if offset > began:
                failures.clear()
                dialer.ended(route)
            elif not dialer.refused(route):
                break
    # Another replica may have the payload again later: "absent" needs all of them.
    raise next((e for e in failures if not isinstance(e, PayloadAbsent)), failures[0])


async def find_delta(
    addresses: Sequence[str],
    tls: Callable[[], ClientTls | None],
    digest: str,
    bases: Sequence[str],
) -> payload_pb2.Delta | None:
    """Returns a delta to a payload from one of some bases, as the first replica that is available names it.

    None: download the whole payload, which also tells what is wrong. Raises `PayloadUnavailable`.
    """
    request = payload_pb2.FindDeltaRequest(digest=digest, base_digests=bases)
    async with Dialer(OPTIONS) as dialer:
        while True:
            try:
                connection = await dialer.open(addresses, tls())
            except Unreachable as error:
                raise PayloadUnavailable(str(error)) from error
            try:
                stub = payload_pb2_grpc.PayloadServiceStub(connection.channel)
                delta = (await stub.FindDelta(request, timeout=FIND_TIMEOUT_S)).delta
            except grpc.aio.AioRpcError as error:
                if error.code() is not PayloadUnavailable.code:
                    return None
                if not dialer.refused(connection.route):
                    raise PayloadUnavailable(f"{connection.route}: {error.details()}") from error
            else:
                return delta if _answers(delta, request) else None
            finally:
                await connection.close()


def _answers(delta: payload_pb2.Delta, request: payload_pb2.FindDeltaRequest) -> bool:
    return (
        is_digest(delta.digest)
        and delta.digest != delta.payload_digest == request.digest
        and delta.base_digest in request.base_digests
        and 0 < delta.size_bytes < delta.payload_size_bytes <= MAX_BYTES
    )


async def _messages(
    connection: Connection, digest: str, offset: int, limits: LinkLimits
) -> AsyncGenerator[Any]:
    """Yields the messages of one paced download. Raises `grpc.aio.AioRpcError`."""
    stub = payload_pb2_grpc.PayloadServiceStub(connection.channel)
    # A handshake has two round trips or more.
    window = ReceiveWindow(offset, connection.handshake_s / 2, limits.chunk_bytes, time.monotonic())
    first = window.grant()
    first.digest, first.offset = digest, offset
    call, has_begun = stub.DownloadPayloadPaced(), False
    try:
        await _write(call, first)
        while (message := await call.read()) is not grpc.aio.EOF:
            has_begun = True
            position = message.offset + len(message.data)
            if window.arrived(position, message.size_bytes, time.monotonic()):
                await _write(call, window.grant())
            yield message
        return
    except grpc.aio.AioRpcError as error:
        # gRPC reports INTERNAL if a refusal overtakes the first write. The unpaced call tells the real status.
        if has_begun or error.code() is not grpc.StatusCode.INTERNAL:
            raise
    max_bytes = chunk_bytes(connection.handshake_s, limits.chunk_bytes or PIECE_BYTES)
    request = payload_pb2.DownloadPayloadRequest(
        digest=digest, offset=offset, chunk_bytes=max_bytes
    )
    async for message in stub.DownloadPayload(request):
        yield message


async def _write(call: Any, grant: payload_pb2.DownloadPayloadPacedRequest) -> None:
    with suppress(asyncio.InvalidStateError):  # The call has ended, and reading tells how.
        await call.write(grant)
