"""Tests reads that require current data when a domain's controller is unreachable."""

import time
from collections.abc import AsyncIterator
from datetime import datetime
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.field_mask_pb2 import FieldMask

from controller.fleet.twin.hops import Hop, get_link_key
from controller.rpc import current_reads
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, node_pb2, policy_pb2
from tests.unit.controller.harness import PRINCIPAL, Controller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.stubs import Stub
from tools.lab.waiting import DEADLINE_S, until

pytestmark = pytest.mark.federation

CURRENT = (("souverix-read", "current"),)

#: Node fields that do not depend on policies.
RECORDS = FieldMask(paths=["id", "connectivity", "actual_state"])


@pytest.fixture
async def above(tmp_path: Path) -> AsyncIterator[tuple[Controller, ControllerTree]]:
    """The root controller, which has a child zone."""
    async with run_controller_tree(tmp_path / "tree") as tree:
        root = tree.add("global")
        tree.add("zone", "global")
        await tree.start()
        await until(tree["zone"].session_up, "the link")
        await tree["zone"].create_policy("zone", "p1")
        await until(lambda: root.has_policy("zone", "p1"), "the zone's policy at the top")
        yield root, tree


@pytest.fixture
async def three_levels(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    """global ── region ── zone, with a policy and a node in the zone."""
    async with run_controller_tree(tmp_path / "tree") as tree:
        root = tree.add("global")
        tree.add("region", "global")
        tree.add("zone", "region")
        await tree.start()
        fleet: Any = Stub(tree["zone"].channel)
        node = node_pb2.CreateNodeRequest(domain="zone", node_id="n1")
        await fleet.CreateNode(node, timeout=DEADLINE_S, metadata=PRINCIPAL)
        await tree["zone"].create_policy("zone", "p1")
        await until(lambda: root.has_policy("zone", "p1"), "the zone's policy at the top")
        yield tree


def policy(controller: Controller, metadata: Any = CURRENT) -> Any:
    """Asks for the zone's policy."""
    request = policy_pb2.GetPolicyRequest(name="domains/zone/policies/p1")
    return controller.stub.GetPolicy(request, timeout=DEADLINE_S, metadata=metadata)


def read(controller: Controller, domain: str, metadata: Any = CURRENT, *, subtree: bool = False, **fields: Any) -> Any:
    """Asks for the nodes of a domain."""
    fleet: Any = Stub(controller.channel)
    request = node_pb2.ListNodesRequest(domain=domain, include_subtree=subtree, **fields)
    return fleet.ListNodes(request, timeout=DEADLINE_S, metadata=metadata)


async def test_only_reads_that_may_be_stale_due_to_a_partition_are_rejected(
    above: tuple[Controller, ControllerTree],
) -> None:
    top, tree = above
    for domain in ("global", "zone", ""):
        await read(top, domain, subtree=True)
    await tree["zone"].stop()
    await until(lambda: "zone-control" not in top.links.children, "the end of the link")
    await read(top, "global")
    await read(top, "zone", ())
    for domain, subtree in (("zone", False), ("global", True), ("", False)):
        error = await expect_rpc_error(read(top, domain, subtree=subtree))
        assert (error.code, error.info.reason) == (grpc.StatusCode.UNAVAILABLE, "NOT_CURRENT")
        assert "zone" in error.message


async def test_staleness_is_also_reported_in_response_metadata(above: tuple[Controller, ControllerTree]) -> None:
    top, tree = above
    request = policy_pb2.GetPolicyRequest(name="domains/zone/policies/p1")

    async def read_metadata() -> dict[str, Any]:
        call = top.stub.GetPolicy(request, timeout=DEADLINE_S)
        assert (await call).policy.spec.version == "v1"
        return dict(await call.initial_metadata())

    assert "souverix-as-of" not in await read_metadata()
    cut_s = time.time()
    await tree["zone"].stop()
    await until(lambda: "zone-control" not in top.links.children, "the end of the link")
    as_of = datetime.fromisoformat((await read_metadata())["souverix-as-of"])
    assert cut_s - 60 < as_of.timestamp() <= time.time()


async def test_current_list_waits_for_nodes_that_it_would_otherwise_omit(
    above: tuple[Controller, ControllerTree], monkeypatch: pytest.MonkeyPatch
) -> None:
    top, _ = above
    fleet: Any = Stub(top.channel)
    monkeypatch.setattr(current_reads, "NODE_INDEX_TIMEOUT_S", 0.0)
    with monkeypatch.context() as behind:
        behind.setattr(top.replica.nodes, "refresh_slice", lambda most: False)
        behind.setattr(top.replica.nodes, "read_now", lambda subject: None)
        await fleet.CreateNode(node_pb2.CreateNodeRequest(node_id="n1"), metadata=PRINCIPAL)
        reply = await read(top, "global", ())
        assert (len(reply.nodes), reply.read_model.pending_node_count) == (0, 1)
        error = await expect_rpc_error(read(top, "global"))
        assert (error.code, error.info.reason) == (grpc.StatusCode.UNAVAILABLE, "NOT_CURRENT")
        assert "pending nodes: 1" in error.message
    assert [node.id for node in (await read(top, "global")).nodes] == ["n1"]


async def test_link_between_periodic_syncs_is_not_reported_as_down(above: tuple[Controller, ControllerTree]) -> None:
    top, tree = above

    async def cause() -> Any:
        call = policy(top, ())
        await call
        return dict(await call.initial_metadata())["souverix-as-of-cause"]

    await tree["zone"].stop()
    await until(lambda: "zone-control" not in top.links.children, "the end of the link")
    assert await cause() == "link"
    record = top.replica.state.authority.records["zone"]
    record.sync.mode = authority_pb2.SYNC_MODE_PERIODIC
    assert await cause() == "link"  # A new sync mode does not explain an earlier failure.

    link = records_pb2.PeerLink(state=records_pb2.PEER_LINK_STATE_UP, next_sync_time={"seconds": int(time.time()) + 60})
    key = get_link_key(Hop("global-control", "zone-control", "zone"))
    await top.replica.journal().submit(lambda proposal: proposal.write(*key, link, principal="controller:global"))
    assert await cause() == "schedule"


async def test_list_without_age_fields_reports_partial_staleness(above: tuple[Controller, ControllerTree]) -> None:
    top, tree = above

    async def is_marked_stale(**scope: Any) -> bool:
        call = top.stub.ListPolicies(policy_pb2.ListPoliciesRequest(**scope))
        await call
        return "souverix-as-of" in dict(await call.initial_metadata())

    scopes: list[dict[str, Any]] = [{}, {"domain": "global", "include_subtree": True}]
    assert [await is_marked_stale(**scope) for scope in scopes] == [False, False]
    await tree["zone"].stop()
    await until(lambda: "zone-control" not in top.links.children, "the end of the link")
    assert [await is_marked_stale(**scope) for scope in scopes] == [True, True]
    assert not await is_marked_stale(domain="global")


async def test_domains_behind_a_just_reconnected_controller_are_not_yet_current(three_levels: ControllerTree) -> None:
    top, region = three_levels["global"], three_levels["region"]
    await region.stop()
    await three_levels["zone"].stop()
    await until(lambda: "region-control" not in top.links.children, "the end of the link")
    cut_s = time.time()
    await region.start()
    await until(lambda: top.links.in_sync_since_s("region-control"), "the region's return")
    await read(top, "region")
    error = await expect_rpc_error(policy(top))
    assert (error.code, error.info.reason) == (grpc.StatusCode.UNAVAILABLE, "NOT_CURRENT")
    as_of = dict(await policy(top, ()).initial_metadata())["souverix-as-of"]
    assert datetime.fromisoformat(as_of).timestamp() <= cut_s


async def test_local_records_stay_current_in_a_partition_but_inherited_policies_do_not(
    three_levels: ControllerTree,
) -> None:
    zone = three_levels["zone"]
    await three_levels["region"].stop()
    await until(lambda: zone.links.parent is None, "the end of the link")
    assert (await policy(zone)).policy.id == "p1"
    rests_on_policies: list[dict[str, Any]] = [{}, {"read_mask": RECORDS, "order_by": "score desc"}]
    assert len((await read(zone, "zone", read_mask=RECORDS)).nodes) == 1
    for fields in rests_on_policies:
        error = await expect_rpc_error(read(zone, "zone", **fields))
        assert (error.code, error.info.reason) == (grpc.StatusCode.UNAVAILABLE, "POLICIES_NOT_CURRENT")
        assert "global, region" in error.message
    for domain in ("region", ""):
        error = await expect_rpc_error(read(zone, domain))
        assert error.info.reason == "NOT_CURRENT"


async def test_read_mode_does_not_affect_writes(above: tuple[Controller, ControllerTree]) -> None:
    top, tree = above
    await tree["zone"].stop()
    await until(lambda: "zone-control" not in top.links.children, "the end of the link")
    request = policy_pb2.CreatePolicyRequest(domain="zone", policy_id="p2", spec=policy_pb2.PolicySpec(version="v1"))
    made = await top.stub.CreatePolicy(request, timeout=DEADLINE_S, metadata=CURRENT)
    assert made.receipt.unconfirmed


async def test_invalid_read_mode_is_rejected(above: tuple[Controller, ControllerTree]) -> None:
    error = await expect_rpc_error(read(above[0], "global", (("souverix-read", "fresh"),)))
    assert (error.code, error.info.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "READ_MODE_UNKNOWN")
