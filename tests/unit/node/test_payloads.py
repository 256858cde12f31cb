"""The agent downloads payloads from any replica that has them."""

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.agent.v1 import delta_pb2, delta_pb2_grpc
from souverix.node.link.uplink import Uplink
from souverix.node.settings import Settings
from souverix.node.work.payloads import fetch
from souverix.payloads.download import Source, download, find_delta
from souverix.payloads.errors import PayloadNotFound, PayloadUnavailable
from souverix.payloads.files import CHUNK_BYTES, payload_file_name
from souverix.payloads.link_limits import LinkLimits
from souverix.trust.documents import sha256_digest
from souverix.v1 import connectivity_pb2, node_pb2, payload_pb2, payload_pb2_grpc

CONTENT = random.Random(1).randbytes(3 * CHUNK_BYTES)
DIGEST = sha256_digest(CONTENT)


class Replica(payload_pb2_grpc.PayloadServiceServicer, delta_pb2_grpc.DeltaServiceServicer):
    """Sends the content up to an offset, and then ends the stream with a status."""

    def __init__(self, ends_at: int, code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE) -> None:
        self.ends_at = ends_at
        self._code = code
        self.offsets: list[int] = []
        self.address = ""

    async def DownloadPayloadPaced(self, grants: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802 the contract's name
        request = await anext(grants)
        self.offsets.append(request.offset)
        for at in range(request.offset, self.ends_at, CHUNK_BYTES):
            yield payload_pb2.DownloadPayloadPacedResponse(
                offset=at, data=CONTENT[at : at + CHUNK_BYTES], size_bytes=len(CONTENT)
            )
        if self.ends_at < len(CONTENT):
            await context.abort(self._code, "no more")


def replicas(addresses: Sequence[str]) -> Source:
    return partial(download, addresses, lambda: None)


def quality_of(uplink: Uplink) -> connectivity_pb2.LinkQuality:
    state = node_pb2.ActualState()
    uplink.describe(state)
    return state.link_quality


def files_in(directory: Path) -> list[Path]:
    return list(directory.iterdir())


@pytest.fixture
async def serve_payloads() -> AsyncIterator[Any]:
    async with AsyncExitStack() as stack:

        async def serve(*replicas: Replica) -> list[str]:
            for replica in replicas:
                server = grpc.aio.server()
                payload_pb2_grpc.add_PayloadServiceServicer_to_server(replica, server)
                delta_pb2_grpc.add_DeltaServiceServicer_to_server(replica, server)
                replica.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
                await server.start()
                stack.push_async_callback(server.stop, None)
            return [replica.address for replica in replicas]

        yield serve


async def test_download_resumes_on_the_next_replica(serve_payloads: Any, tmp_path: Path) -> None:
    absent = Replica(0, grpc.StatusCode.NOT_FOUND)
    first, second = Replica(CHUNK_BYTES), Replica(len(CONTENT))
    path = await fetch(DIGEST, tmp_path, replicas(await serve_payloads(absent, first, second)))
    assert path.read_bytes() == CONTENT
    assert (absent.offsets, first.offsets, second.offsets) == ([0], [0], [CHUNK_BYTES])
    await fetch(DIGEST, tmp_path, replicas([absent.address]))
    assert absent.offsets == [0]


async def test_partial_download_is_retained_for_the_next_attempt(serve_payloads: Any, tmp_path: Path) -> None:
    replica = Replica(2 * CHUNK_BYTES)
    addresses = await serve_payloads(replica)
    with pytest.raises(PayloadUnavailable, match="no more"):
        await fetch(DIGEST, tmp_path, replicas(addresses))
    replica.ends_at = len(CONTENT)
    assert (await fetch(DIGEST, tmp_path, replicas(addresses))).read_bytes() == CONTENT
    assert replica.offsets == [0, 2 * CHUNK_BYTES, 2 * CHUNK_BYTES]


async def test_corrupt_file_is_replaced(serve_payloads: Any, tmp_path: Path) -> None:
    (tmp_path / payload_file_name(DIGEST)).write_bytes(b"damaged")
    addresses = await serve_payloads(Replica(len(CONTENT)))
    assert (await fetch(DIGEST, tmp_path, replicas(addresses))).read_bytes() == CONTENT


async def test_a_payload_is_absent_only_if_no_replica_has_it(serve_payloads: Any, tmp_path: Path) -> None:
    absent, away = Replica(0, grpc.StatusCode.NOT_FOUND), Replica(0)
    addresses = await serve_payloads(absent, away)
    with pytest.raises(PayloadNotFound):
        await fetch(DIGEST, tmp_path, replicas(addresses[:1]))
    with pytest.raises(PayloadUnavailable):
        await fetch(DIGEST, tmp_path, replicas(addresses))
    with pytest.raises(PayloadNotFound, match="invalid digest"):
        await fetch("sha256:../../etc/passwd", tmp_path, replicas(addresses))
    assert not files_in(tmp_path)


class DeltaService(Replica):
    """Answers FindDelta with a delta or a status."""

    def __init__(self, answer: delta_pb2.Delta | grpc.StatusCode) -> None:
        super().__init__(0)
        self._answer = answer

    async def FindDelta(self, request: Any, context: Any) -> Any:  # noqa: N802 the contract's name
        if isinstance(self._answer, delta_pb2.Delta):
            return delta_pb2.FindDeltaResponse(delta=self._answer)
        return await context.abort(self._answer, "not now")


async def test_unrequested_delta_is_rejected(serve_payloads: Any) -> None:
    base, other = sha256_digest(b"base"), sha256_digest(b"other")

    def delta(**changes: Any) -> delta_pb2.Delta:
        fields: dict[str, Any] = {"digest": other, "base_digest": base, "payload_digest": DIGEST}
        fields |= {"size_bytes": 1, "payload_size_bytes": 2}
        return delta_pb2.Delta(**fields | changes)

    async def found(*answers: Any) -> delta_pb2.Delta | None:
        return await find_delta(await serve_payloads(*map(DeltaService, answers)), lambda: None, DIGEST, [base])

    assert await found(grpc.StatusCode.UNAVAILABLE, delta()) == delta()
    with pytest.raises(PayloadUnavailable, match="not now"):
        await found(grpc.StatusCode.UNAVAILABLE)
    assert await found(grpc.StatusCode.UNIMPLEMENTED) is None
    for wrong in (
        delta(digest="../x"),
        delta(digest=DIGEST),
        delta(base_digest=other),
        delta(payload_digest=base),
        delta(size_bytes=2),
        delta(payload_size_bytes=2**40),
    ):
        assert await found(wrong) is None


@pytest.mark.parametrize(("max_kib_per_s", "is_measured"), [(0.0, True), (1e6, False)])
async def test_download_measures_throughput_unless_rate_limited(
    serve_payloads: Any, tmp_path: Path, max_kib_per_s: float, *, is_measured: bool
) -> None:
    controllers = tuple(await serve_payloads(Replica(len(CONTENT))))
    settings = Settings(controllers=controllers, uplink=LinkLimits(max_kib_per_s))
    uplink = Uplink(settings, tmp_path, lambda: None)
    assert not quality_of(uplink).HasField("bandwidth_kbps")
    await fetch(DIGEST, tmp_path, uplink.fetch)
    assert quality_of(uplink).HasField("bandwidth_kbps") is is_measured
