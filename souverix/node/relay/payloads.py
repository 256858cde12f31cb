"""The relay's payload cache, which downloads each payload from the controller once and serves it to agents."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc

from souverix.agent.v1 import delta_pb2, delta_pb2_grpc
from souverix.node.link.certificates import AgentCertificate
from souverix.payloads.deltas import DeltaPayloads
from souverix.payloads.download import FindDelta, Source
from souverix.payloads.errors import PayloadError, PayloadUnavailable
from souverix.payloads.files import PayloadStore
from souverix.payloads.pacing import next_grant, pace_chunks
from souverix.v1 import payload_pb2, payload_pb2_grpc

MAX_CACHE_BYTES = 4 * 1024**3
"""Cache size, enough for the current and next versions of a few large images."""


class RelayPayloads(payload_pb2_grpc.PayloadServiceServicer, delta_pb2_grpc.DeltaServiceServicer):
    """Serves payload downloads and delta lookups to a relay's agents. Only controllers implement the other RPCs."""

    def __init__(
        self, directory: Path, source: Source, find_delta: FindDelta, certificate: AgentCertificate | None
    ) -> None:
        self._certificate = certificate
        self._payloads = DeltaPayloads(PayloadStore(directory, MAX_CACHE_BYTES), source, find_delta)

    @property
    def missing(self) -> list[payload_pb2.Payload]:
        """The requested payloads that could not be downloaded, with the reasons."""
        return self._payloads.missing

    async def stop(self) -> None:
        """Cancels all downloads. A download resumes when an agent next requests the payload."""
        await self._payloads.stop()

    async def DownloadPayload(  # noqa: N802 gRPC method name
        self, request: payload_pb2.DownloadPayloadRequest, context: Any
    ) -> AsyncGenerator[payload_pb2.DownloadPayloadResponse]:
        """Streams a payload, even while it is still being downloaded from the controller."""
        await self._authorize(context)
        source = self._payloads.read(request.digest, request.offset, request.chunk_bytes)
        async with _abort_on_error(context), aclosing(source) as chunks:
            async for chunk in chunks:
                yield payload_pb2.DownloadPayloadResponse(**chunk._asdict())

    async def DownloadPayloadPaced(  # noqa: N802 gRPC method name
        self, grants: AsyncIterator[payload_pb2.DownloadPayloadPacedRequest], context: Any
    ) -> AsyncGenerator[payload_pb2.DownloadPayloadPacedResponse]:
        """Streams a payload at the pace that the agent's flow control grants allow."""
        await self._authorize(context)
        async with _abort_on_error(context):
            first_grant = await next_grant(grants)
            source = self._payloads.read(first_grant.digest, first_grant.offset)
            async with aclosing(pace_chunks(source, first_grant, grants)) as chunks:
                async for chunk in chunks:
                    yield payload_pb2.DownloadPayloadPacedResponse(**chunk._asdict())

    async def FindDelta(  # noqa: N802 gRPC method name
        self, request: delta_pb2.FindDeltaRequest, context: Any
    ) -> delta_pb2.FindDeltaResponse:
        """Finds a delta in the cache or at the controller. Relays do not generate deltas."""
        await self._authorize(context)
        async with _abort_on_error(context):
            delta = await self._payloads.find(request.digest, request.base_digests)
        return delta_pb2.FindDeltaResponse(delta=delta)

    async def _authorize(self, context: Any) -> None:
        problem = self._certificate and self._certificate.check_agent(context)
        if problem:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, problem)


@asynccontextmanager
async def _abort_on_error(context: Any) -> AsyncIterator[None]:
    try:
        yield
    except PayloadError as error:
        await context.abort(error.code, str(error))
    except OSError as error:
        await context.abort(PayloadUnavailable.code, f"disk error on the relay: {error}")
