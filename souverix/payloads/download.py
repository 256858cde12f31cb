"""Downloads a payload from a controller or a relay, over gRPC."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from typing import NamedTuple

import grpc
import grpc.aio

from souverix.dial.dialer import Dialer, Unreachable
from souverix.dial.limits import piece_bytes
from souverix.payloads.errors import (
    NoRoom,
    PayloadAbsent,
    PayloadDamaged,
    PayloadError,
    PayloadUnavailable,
)
from souverix.payloads.files import PIECE_BYTES
from souverix.payloads.link_limits import NO_LIMITS, LinkLimits
from souverix.trust.channels import ClientTls
from souverix.v1 import payload_pb2, payload_pb2_grpc


class Piece(NamedTuple):
    """Some bytes of a payload. Not a message, which copies its data whenever they are read."""

    offset: int
    data: bytes
    size_bytes: int
    """Size of the whole payload."""


Pieces = AsyncGenerator[Piece]

#: Opens the stream of a payload (its digest) from an offset on. The first piece tells the size. Raises `PayloadError`.
Source = Callable[[str, int], Pieces]

OPTIONS = (
    ("grpc.max_receive_message_length", 1024 * 1024),
    # Notices a dead server. A server that waits for its own parent may be silent for a long time.
    ("grpc.keepalive_time_ms", 10_000),
)

#: The server must not send far ahead of a reader that rests: the link would carry more than it may.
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
                max_bytes = piece_bytes(connection.handshake_s, limits.piece_bytes or PIECE_BYTES)
                request = payload_pb2.DownloadPayloadRequest(
                    digest=digest, offset=offset, piece_bytes=max_bytes
                )
                stub = payload_pb2_grpc.PayloadServiceStub(connection.channel)
                async for message in stub.DownloadPayload(request):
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
