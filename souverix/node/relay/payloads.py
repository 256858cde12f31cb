"""Passes payloads on to the agents of a relay. It fetches each from the controller once, and keeps a copy."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc

from souverix.node.link.certificates import AgentCertificate
from souverix.payloads.deltas import DeltaPayloads
from souverix.payloads.download import FindDelta, Source
from souverix.payloads.errors import PayloadError, PayloadUnavailable
from souverix.payloads.files import PayloadStore
from souverix.payloads.pacing import next_grant, paced
from souverix.v1 import payload_pb2, payload_pb2_grpc

MAX_COPIES_BYTES = 4 * 1024**3
"""Disk space for copies: the present and the next version of a few large images."""


class RelayPayloads(payload_pb2_grpc.PayloadServiceServicer):
    """Downloads and deltas for the agents of a relay. Uploads and all else are for controllers."""

    def __init__(
        self,
        directory: Path,
        source: Source,
        find_delta: FindDelta,
        certificate: AgentCertificate | None,
    ) -> None:
        self._certificate = certificate
        self._payloads = DeltaPayloads(
            PayloadStore(directory, MAX_COPIES_BYTES), source, find_delta
        )

    @property
    def missing(self) -> list[payload_pb2.Payload]:
        """The payloads that agents have asked for and that did not arrive, with the reason."""
        return self._payloads.missing

    async def stop(self) -> None:
        """Ends all fetches. They continue when an agent asks again."""
        await self._payloads.stop()

    async def DownloadPayload(  # noqa: N802 the method's name in the contract
        self, request: payload_pb2.DownloadPayloadRequest, context: Any
    ) -> AsyncGenerator[payload_pb2.DownloadPayloadResponse, None]:
        """Sends a payload, which may be arriving from the controller at the same time."""
        await self._check(context)
        whole = self._payloads.read(request.digest, request.offset, request.chunk_bytes)
        async with _status_of_errors(context), aclosing(whole) as pieces:
            async for piece in pieces:
                yield payload_pb2.DownloadPayloadResponse(**piece._asdict())

    async def DownloadPayloadPaced(  # noqa: N802 the method's name in the contract
        self, grants: AsyncIterator[payload_pb2.DownloadPayloadPacedRequest], context: Any
    ) -> AsyncGenerator[payload_pb2.DownloadPayloadPacedResponse, None]:
        """The same, as far as the agent grants."""
        await self._check(context)
        async with _status_of_errors(context):
            first = await next_grant(grants)
            whole = self._payloads.read(first.digest, first.offset)
            async with aclosing(paced(whole, first, grants)) as pieces:
                async for piece in pieces:
                    yield payload_pb2.DownloadPayloadPacedResponse(**piece._asdict())

    async def FindDelta(  # noqa: N802 the method's name in the contract
        self, request: payload_pb2.FindDeltaRequest, context: Any
    ) -> payload_pb2.FindDeltaResponse:
        """Names a delta that the relay has, or that the controller names. A relay makes none."""
        await self._check(context)
        async with _status_of_errors(context):
            delta = await self._payloads.find(request.digest, request.base_digests)
        return payload_pb2.FindDeltaResponse(delta=delta)

    async def _check(self, context: Any) -> None:
        problem = self._certificate and self._certificate.check_agent(context)
        if problem:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, problem)


@asynccontextmanager
async def _status_of_errors(context: Any) -> AsyncIterator[None]:
    try:
        yield
    except PayloadError as error:
        await context.abort(error.code, str(error))
    except OSError as error:
        await context.abort(PayloadUnavailable.code, f"the relay's disk does not work: {error}")
