"""Sync sessions over TCP connections that stall or lose responses."""

import asyncio
import random
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from souverix.trust.documents import sha256_digest
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tests.unit.controller.sync.blob_steps import acknowledged_sequence, blob_store, write_inventory
from tests.unit.controller.sync.conftest import tree as tree
from tools.lab.tcp_proxy import TcpProxy
from tools.lab.waiting import until


async def test_interrupted_chunk_resumes_in_the_next_session(tree: ControllerTree) -> None:
    data = random.Random(1).randbytes(250_000)
    host, _, port = tree.add("global").address.rpartition(":")
    async with TcpProxy(host, int(port)) as link:
        zone = tree.add("zone", "global", dial=link.endpoint)
        await tree.start()
        link.stall_after(150_000)
        stream = await write_inventory(zone, "n1", data)
        path = tree["global"].links.peer_path(zone.name)
        await until(lambda: sum(path.incomplete.received_sizes.values()) > 100_000, "a part of the chunk")
        link.cut()
        before = link.request_bytes
        link.heal()
        await until(lambda: acknowledged_sequence(zone, stream) == 1, "the acknowledgement")
        assert link.request_bytes - before < 180_000
        assert await blob_store(tree["global"]).get(sha256_digest(data)) == data


def reason_of(error: grpc.aio.AioRpcError) -> str:
    status = rpc_status.from_call(error)
    assert status is not None, error
    info = error_details_pb2.ErrorInfo()
    assert any(detail.Unpack(info) for detail in status.details)
    return str(info.reason)


@pytest.fixture
async def proxied_pair(tmp_path: Path) -> AsyncIterator[tuple[ControllerTree, TcpProxy]]:
    """A pair whose link a test can break."""
    async with run_controller_tree(tmp_path / "proxied") as tree:
        tree.add("global")
        port = int(tree["global"].address.rpartition(":")[2])
        async with TcpProxy("127.0.0.1", port) as link:
            tree.add("zone", "global", master="global-control", dial=link.endpoint)
            await tree.start()
            await until(tree["zone"].session_up, "the link")
            yield tree, link
            await tree.stop()


async def test_retry_resolves_an_unknown_outcome_after_a_disconnect(
    proxied_pair: tuple[ControllerTree, TcpProxy],
) -> None:
    tree, link = proxied_pair
    zone = tree["zone"]
    link.swallow_replies()
    writing = asyncio.create_task(zone.create_policy("zone", "lost-answer", request_id="r-1"))
    await until(lambda: tree["global"].has_policy("zone", "lost-answer"), "the write at its master")
    await until(lambda: link.swallowed_bytes, "an answer that is lost")
    link.heal()
    with pytest.raises(grpc.aio.AioRpcError) as lost:
        await writing
    assert lost.value.code() is grpc.StatusCode.UNAVAILABLE
    assert reason_of(lost.value) == "OUTCOME_UNKNOWN"
    await until(zone.session_up, "the link again")
    again = await zone.create_policy("zone", "lost-answer", request_id="r-1")
    assert again.receipt.repeated_request


async def test_late_event_runs_from_a_previous_connection_are_harmless(tree: ControllerTree) -> None:
    tree.add("global")
    port = int(tree["global"].address.rpartition(":")[2])
    async with TcpProxy("127.0.0.1", port) as slow, TcpProxy("127.0.0.1", port) as quick:
        zone_plan = tree.add("zone", "global", dial=slow.endpoint)
        await tree.start()
        root, zone = tree["global"], tree["zone"]
        await until(zone.session_up, "the first session")
        slow.stall()
        for number in range(20):
            await zone.create_policy("zone", f"held-{number}")
        # The child abandons the stalled connection, and reconnects over another route.
        await zone.stop()
        parent = zone_plan.config.parent
        assert parent is not None
        object.__setattr__(parent, "addresses", (quick.endpoint,))
        await zone.start()
        await until(lambda: root.has_policy("zone", "held-19"), "all writes by the new connection")
        before = {s: h.chain_hash for s, h in root.replica.state.streams.items()}
        slow.heal()
        await zone.create_policy("zone", "after")
        await until(lambda: root.has_policy("zone", "after"), "a write after the late ones")
        await until(lambda: slow.connections == 0, "the end of the old connection")
        assert root.replica.state.streams.keys() >= before.keys()
        assert not root.replica.state.evidence
        await tree.stop()
