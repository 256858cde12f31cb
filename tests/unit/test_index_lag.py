"""Tests that every interface reports a node index that is behind, and stops doing so once it has caught up."""

from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass
from starlette.requests import Request

from controller.auth.methods import READ_INPUTS
from controller.telemetry import catalogue
from souverix.client import AsyncClient, Context
from souverix.console.app import Console, Renderer
from souverix.index_lag import PENDING_NODES_METADATA
from souverix.v1 import advice_pb2, artifact_pb2, attention_pb2, domain_pb2, node_pb2, policy_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.metrics.recorded_gauges import record_gauges
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tools.lab.waiting import until

POLICY = f"domains/{ROOT}/policies/p1"

#: `ListNodeVulnerabilities` is never behind, because it refreshes the only row that it reads.
METHODS = [
    name for name, inputs in READ_INPUTS.items() if inputs.node_index and not name.endswith("/ListNodeVulnerabilities")
]

#: The request fields of the methods that need any.
REQUEST_FIELDS: dict[str, dict[str, Any]] = {
    "CountNodes": {"group_by": "mode"},
    "ExplainPolicy": {"name": POLICY},
    "ExplainRollout": {"name": POLICY},
    "FindAffectedNodes": {"purl": "pkg:deb/debian/openssl"},
    "FindVulnerableNodes": {"vulnerability": "CVE-2024-0001"},
    "GetDomain": {"name": f"domains/{ROOT}", "view": "DOMAIN_VIEW_SUMMARY"},
    "ListDomains": {"view": "DOMAIN_VIEW_SUMMARY"},
    "ListEvents": {"filter": "id = n1"},
    "PreviewJob": {"name": f"domains/{ROOT}/jobs/j1", "spec": {"action": {"restart": {"component": "app"}}}},
    "PreviewPolicy": {"name": POLICY, "spec": {"version": "v2"}},
}


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with run_controller_tree(tmp_path / "tree") as tree:
        root = tree.add(ROOT)
        await tree.start()
        await root.create_node("n1")
        await root.create_policy(ROOT, "p1")
        await root.replica.nodes.catch_up()
        yield root


@contextmanager
def stalled_index(root: Controller) -> Iterator[None]:
    with (
        patch.object(root.replica.nodes, "refresh_slice", return_value=False),
        patch.object(root.replica.nodes, "read_now", return_value=None),
    ):
        yield


@pytest.mark.parametrize("method", METHODS)
async def test_every_read_of_the_index_reports_its_lag(root: Controller, method: str) -> None:
    rpc = descriptor_pool.Default().FindMethodByName(method[1:].replace("/", "."))
    request = GetMessageClass(rpc.input_type)(**REQUEST_FIELDS.get(rpc.name, {}))

    async def count_pending() -> int:
        call = getattr(root.stub, rpc.name)(request)
        reply = await call
        count = int(dict(await call.trailing_metadata()).get(PENDING_NODES_METADATA, 0))
        assert not hasattr(reply, "read_model") or reply.read_model.pending_node_count == count
        return count

    with stalled_index(root):
        await root.create_node("n2")
        assert await count_pending() == 1
    assert await count_pending() == 0


async def test_client_warns_once(root: Controller) -> None:
    notes: list[str] = []
    request = artifact_pb2.ListUnverifiedNodesRequest()
    async with AsyncClient(Context(server=root.address), notes.append) as client:
        await client.call(request)
        assert not notes
        with stalled_index(root):
            await root.create_node("n2")
            await client.call(request)
            await client.call(request)
    [note] = notes
    assert "changes to 1 node are not included yet" in note


@pytest.mark.parametrize("page", ["", "/nodes", "/software?purl=openssl", "/vulnerabilities"])
async def test_console_page_shows_a_notice(root: Controller, page: str) -> None:
    path, _, query = f"/domains/{ROOT}{page}".partition("?")
    scope = {"type": "http", "path": path, "query_string": query.encode(), "headers": []}
    async with AsyncClient(Context(server=root.address)) as client:
        console = Console(client, Renderer())
        with stalled_index(root):
            await root.create_node("n2")
            assert b"processing changes to 1 node" in (await console.show(Request(scope))).body
        assert b"processing changes" not in (await console.show(Request(scope))).body


async def test_console_export_is_named_incomplete(root: Controller) -> None:
    path = f"/domains/{ROOT}/nodes"
    request = Request({"type": "http", "path": path, "query_string": b"export=page", "headers": []})
    async with AsyncClient(Context(server=root.address)) as client:
        console = Console(client, Renderer())
        with stalled_index(root):
            await root.create_node("n2")
            behind = await console.show(request)
        current = await console.show(request)
    assert behind.headers["Content-Disposition"].endswith('nodes-incomplete.csv"')
    assert current.headers["Content-Disposition"].endswith('nodes.csv"')


async def test_summary_watch_warns_each_time_the_index_falls_behind(root: Controller) -> None:
    notes: list[str] = []
    request = domain_pb2.WatchDomainsRequest(view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    async with (
        AsyncClient(Context(server=root.address), notes.append) as client,
        aclosing(client.watch(request, limit_s=60)) as replies,
    ):
        for node_count in (2, 3):
            with stalled_index(root):
                await root.create_node(f"n{node_count}")
                await anext(reply async for reply in replies if reply.read_model.pending_node_count)
            assert "changes to 1 node are not included yet" in notes.pop()
            caught_up = await anext(
                reply async for reply in replies if reply.changed.summary.subtree_node_count == node_count
            )
            assert not caught_up.read_model.pending_node_count
            assert not notes


async def test_node_watch_is_never_behind(root: Controller) -> None:
    with patch.object(root.replica.nodes, "refresh_slice", return_value=False):
        await root.create_node("n2")
        assert root.replica.nodes.freshness().pending
        watch = root.stub.WatchNodes(node_pb2.WatchNodesRequest(filter="id = n2"))
        assert (await watch.read()).changed.id == "n2"
        watch.cancel()


async def test_advice_attention_and_metrics_are_marked(root: Controller, tmp_path: Path) -> None:
    async def is_attention_complete() -> bool:
        reply = await root.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest())
        return bool(reply.complete)

    async with record_gauges(root, tmp_path) as telemetry:
        read_gauge = telemetry.gauges[catalogue.NODES_PENDING.name]
        with stalled_index(root):
            await root.create_node("n2")
            reply = await root.stub.ExplainPolicy(policy_pb2.ExplainPolicyRequest(name=POLICY))
            assert reply.advice == advice_pb2.ADVICE_UNKNOWN
            assert "still processing" in reply.reasons[-1]
            await until(lambda: list(read_gauge()) == [(1,)], "the pending node")
            assert not await is_attention_complete()
        await until(lambda: list(read_gauge()) == [(0,)], "the refresh")
        assert await is_attention_complete()
