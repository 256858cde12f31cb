"""Downloads a payload from a controller or a relay, over gRPC."""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from typing import Any

import grpc
import grpc.aio

from souverix.agent.v1 import delta_pb2, delta_pb2_grpc
from souverix.dial.dialer import Connection, Dialer, Unreachable
from souverix.dial.limits import chunk_bytes
from souverix.payloads.delta_codec import MAX_BYTES
from souverix.payloads.errors import (
    InsufficientSpace,
    PayloadCorrupt,
    PayloadError,
    PayloadNotFound,
    PayloadUnavailable,
)
from souverix.payloads.files import CHUNK_BYTES, PayloadChunk, PayloadChunks
from souverix.payloads.link_limits import NO_LIMITS, LinkLimits
from souverix.payloads.pacing import ReceiveWindow
from souverix.trust.channels import ClientTls
from souverix.trust.digests import is_digest
from souverix.v1 import payload_pb2, payload_pb2_grpc

#: Streams a payload, given its digest and a start offset. Chunks carry the total size. Raises `PayloadError`.
Source = Callable[[str, int], PayloadChunks]

#: Looks up a delta, given a payload digest and candidate bases, or returns None. Raises `PayloadUnavailable`.
FindDelta = Callable[[str, Sequence[str]], Awaitable[delta_pb2.Delta | None]]

#: Timeout for a delta lookup. A controller several levels upstream may have to queue and create the delta first.
FIND_TIMEOUT_S = 300.0

OPTIONS = (
    ("grpc.max_receive_message_length", 1024 * 1024),
    # Keepalives detect a dead server. A healthy server may send no data for a long time while it waits for its parent.
    ("grpc.keepalive_time_ms", 10_000),
)

#: Limits read-ahead, so that an unpaced download cannot exceed the link limits while its reader is throttled.
_LIMITED_OPTIONS = (*OPTIONS, ("grpc.http2.lookahead_bytes", 64 * 1024))

_ERRORS: dict[grpc.StatusCode, type[PayloadError]] = {
    error.code: error for error in (PayloadNotFound, PayloadCorrupt, InsufficientSpace)
}


async def download(
    addresses: Sequence[str],
    get_tls: Callable[[], ClientTls | None],
    digest: str,
    offset: int,
    limits: LinkLimits = NO_LIMITS,
) -> PayloadChunks:
    """Yields a payload's chunks, failing over between replicas and resuming after interruptions.

    Args:
        addresses: The addresses of the replicas or relays to try.
        get_tls: Returns the current TLS credentials, or None for plaintext.
        digest: The payload digest.
        offset: The first byte to download.
        limits: The link limits, which determine the chunk size and read-ahead. `limited_link` enforces them.

    Raises:
        PayloadError: Once every address has failed without delivering any data.
    """
    options = OPTIONS if limits == NO_LIMITS else _LIMITED_OPTIONS
    async with Dialer(options) as dialer:
        failures = list[PayloadError]()
        while True:
            start_offset = offset
            try:
                connection = await dialer.open(addresses, get_tls())
            except Unreachable as error:
                failures.append(PayloadUnavailable(str(error)))
                break
            route = connection.route
            try:
                async with aclosing(_stream_messages(connection, digest, offset, limits)) as messages:
                    async for message in messages:
                        chunk = PayloadChunk(message.offset, message.data, message.size_bytes)
                        if chunk.offset != offset:
                            raise PayloadCorrupt(f"{route} sent a chunk of payload {digest} at an unexpected offset")
                        offset += len(chunk.data)
                        yield chunk
                return
            except grpc.aio.AioRpcError as error:
                error_type = _ERRORS.get(error.code(), PayloadUnavailable)
                failures.append(error_type(f"{route}: {error.details()}"))
            finally:
                await connection.close()
            if offset > start_offset:
                failures.clear()
                dialer.record_disconnect(route)
            elif not dialer.record_rejection(route):
                break
    # Report "not found" only if all replicas agree, because an unavailable replica may have the payload.
    raise next((failure for failure in failures if not isinstance(failure, PayloadNotFound)), failures[0])


async def find_delta(
    addresses: Sequence[str], get_tls: Callable[[], ClientTls | None], digest: str, base_digests: Sequence[str]
) -> delta_pb2.Delta | None:
    """Asks the first available replica for a delta from one of `base_digests` to the payload `digest`.

    Returns None if there is no valid delta or the request is rejected. The caller then downloads the full payload,
    which surfaces any error. Raises `PayloadUnavailable` if none of the `addresses` is available.
    """
    request = delta_pb2.FindDeltaRequest(digest=digest, base_digests=base_digests)
    async with Dialer(OPTIONS) as dialer:
        while True:
            try:
                connection = await dialer.open(addresses, get_tls())
            except Unreachable as error:
                raise PayloadUnavailable(str(error)) from error
            try:
                stub = delta_pb2_grpc.DeltaServiceStub(connection.channel)
                delta = (await stub.FindDelta(request, timeout=FIND_TIMEOUT_S)).delta
            except grpc.aio.AioRpcError as error:
                if error.code() is not PayloadUnavailable.code:
                    return None
                if not dialer.record_rejection(connection.route):
                    raise PayloadUnavailable(f"{connection.route}: {error.details()}") from error
            else:
                return delta if _is_valid_delta(delta, request) else None
            finally:
                await connection.close()


def _is_valid_delta(delta: delta_pb2.Delta, request: delta_pb2.FindDeltaRequest) -> bool:
    return (
        is_digest(delta.digest)
        and delta.digest != delta.payload_digest == request.digest
        and delta.base_digest in request.base_digests
        and 0 < delta.size_bytes < delta.payload_size_bytes <= MAX_BYTES
    )


async def _stream_messages(connection: Connection, digest: str, offset: int, limits: LinkLimits) -> AsyncGenerator[Any]:
    """Yields the messages of one paced download. Raises `grpc.aio.AioRpcError`."""
    stub = payload_pb2_grpc.PayloadServiceStub(connection.channel)
    # A handshake takes at least two round trips.
    window = ReceiveWindow(offset, connection.handshake_s / 2, limits.chunk_bytes, time.monotonic())
    first_request = window.grant()
    first_request.digest, first_request.offset = digest, offset
    call, has_started = stub.DownloadPayloadPaced(), False
    try:
        await _write(call, first_request)
        while (message := await call.read()) is not grpc.aio.EOF:
            has_started = True
            position = message.offset + len(message.data)
            if window.record_progress(position, message.size_bytes, time.monotonic()):
                await _write(call, window.grant())
            yield message
        return
    except grpc.aio.AioRpcError as error:
        # gRPC reports INTERNAL if a rejection arrives before the first write. The unpaced RPC returns the real status.
        if has_started or error.code() is not grpc.StatusCode.INTERNAL:
            raise
    max_bytes = chunk_bytes(connection.handshake_s, limits.chunk_bytes or CHUNK_BYTES)
    request = payload_pb2.DownloadPayloadRequest(digest=digest, offset=offset, chunk_bytes=max_bytes)
    async for message in stub.DownloadPayload(request):
        yield message


async def _write(call: Any, grant: payload_pb2.DownloadPayloadPacedRequest) -> None:
    # The RPC has finished; the next read returns its status.
    with suppress(asyncio.InvalidStateError):
        await call.write(grant)
