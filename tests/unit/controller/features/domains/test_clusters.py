"""Tests aggregates over cluster members and filtered nodes."""

from pathlib import Path
from typing import Any

import pytest

from controller.features.nodes.clusters import find_cluster_members
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import ACTUAL_STATE, LINK_STATE, NODE_SPEC
from federation.events.identifiers import Key
from souverix.cli.commands.federation.domains import with_cluster_members
from souverix.v1 import connectivity_pb2, domain_pb2, graph_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app, running_app
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

SUMMARY = domain_pb2.DOMAIN_VIEW_SUMMARY


@pytest.fixture
async def fleet(root: Controller) -> Controller:
    """Two zones and two clusters. `good` runs what the policy says, `bad` does not, and `mute` never reported."""
    for domain, kind in {"a": "EDGE_ZONE", "b": "EDGE_ZONE", "c": "CLUSTER", "d": "CLUSTER"}.items():
        spec = domain_pb2.DomainSpec(parent="global", kind=f"DOMAIN_KIND_{kind}")
        await root.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id=domain, spec=spec))
    policy = policy_pb2.PolicySpec(components=app("2.0"))
    await root.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain="global", policy_id="base", spec=policy))
    for node, domain, version in (("good", "a", "2.0"), ("bad", "b", "1.0"), ("mute", "b", "")):
        await root.create_node(node, domain)
        if version:
            report = node_pb2.ActualState(components=running_app(version))
            await root.write(Key(domain, f"nodes/{node}", ACTUAL_STATE), report)
            await root.write(
                Key(domain, f"nodes/{node}", LINK_STATE), LINK_STATE.message(mode="CONNECTIVITY_MODE_LIVE")
            )
    return root


async def join(fleet: Controller, cluster: str, **member: Any) -> str:
    spec = graph_pb2.RelationshipSpec(type="EDGE_TYPE_MEMBER", to_domain=cluster, **member)
    reply = await fleet.stub.CreateRelationship(graph_pb2.CreateRelationshipRequest(spec=spec))
    return str(reply.relationship.name)


async def domains(fleet: Controller, **query: Any) -> dict[str, domain_pb2.Domain]:
    reply = await fleet.stub.ListDomains(domain_pb2.ListDomainsRequest(view=SUMMARY, **query))
    return {domain.id: domain for domain in reply.domains}


async def test_unknown_nodes_are_counted_separately_from_the_score(fleet: Controller) -> None:
    sums = (await domains(fleet))["global"].summary.compliance
    counts = sums.compliant_node_count, sums.violating_node_count, sums.unknown_node_count
    assert (counts, sums.score) == ((1, 1, 1), 0.5)
    unknown = await domains(fleet, node_filter="compliance = UNKNOWN")
    assert list(unknown) == ["global", "b"]
    assert not unknown["b"].summary.compliance.HasField("score")


async def test_node_with_several_membership_paths_is_counted_once(fleet: Controller) -> None:
    await join(fleet, "c", from_node="bad")
    await join(fleet, "c", from_domain="d")
    await join(fleet, "d", from_domain="c")
    zone = await join(fleet, "d", from_domain="b")
    found = await domains(fleet)
    drift = found["c"].cluster_summary.drift
    assert (drift.node_count, drift.drifting_node_count, drift.unknown_node_count) == (2, 1, 1)
    assert found["global"].summary.drift.node_count == 3
    assert "c" not in await domains(fleet, node_filter="id = good")

    await fleet.stub.DeleteRelationship(graph_pb2.DeleteRelationshipRequest(name=zone))
    await fleet.clock.advance(seconds=1)
    for time in (None, utc_now()):
        cluster = (await domains(fleet, domain="c", as_of_time=time))["c"]
        assert cluster.cluster_summary.subtree_node_count == 1
        request = node_pb2.ListNodesRequest(domain="c", include_members=True, as_of_time=time)
        assert [node.id for node in (await fleet.stub.ListNodes(request)).nodes] == ["bad"]


async def test_members_hidden_from_the_caller_are_excluded(fleet: Controller) -> None:
    await join(fleet, "c", from_node="good")
    await join(fleet, "c", from_domain="b")
    await fleet.replica.nodes.catch_up()
    for visible, count in (("global a b c", 3), ("global c", 0), ("a b c", 0)):
        members = await find_cluster_members(fleet.replica, ["c"], visible.split().__contains__)
        assert members.mask(fleet.replica.nodes.columns).sum() == count


async def test_a_watch_adds_and_removes_a_domain_with_its_matching_node(fleet: Controller) -> None:
    request = domain_pb2.WatchDomainsRequest(domain="a", view=SUMMARY, node_filter="tags:lab")
    call = fleet.stub.WatchDomains(request)
    assert (await call.read()).bookmark
    for tags, kind in ((["lab"], "changed"), ([], "deleted")):
        await fleet.write(Key("a", "nodes/good", NODE_SPEC), node_pb2.NodeSpec(tags=tags))
        while (step := await call.read()).bookmark:
            pass
        assert step.WhichOneof("step") == kind
    call.cancel()


async def test_invalid_filter_is_rejected(root: Controller) -> None:
    for view, text in ((SUMMARY, "colour = red"), (None, "tags:lab")):
        request = domain_pb2.ListDomainsRequest(view=view, node_filter=text)
        assert (await expect_rpc_error(root.stub.ListDomains(request))).info.metadata["field"] == "node_filter"


async def test_disconnected_member_makes_its_cluster_stale_and_has_sync_debt(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add("global"), tree.add("zone", "global")
        await tree.start()
        spec = domain_pb2.DomainSpec(parent="global", kind="DOMAIN_KIND_CLUSTER")
        await root.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="c", spec=spec))
        await zone.create_node("n1", "zone")
        key = Key("zone", "nodes/n1", LINK_STATE)
        await zone.write(key, connectivity_pb2.LinkState(mode="CONNECTIVITY_MODE_LIVE"))
        await until(lambda: root.state.winner(key))
        await join(root, "c", from_node="n1")
        await zone.stop()
        await root.clock.advance(seconds=120)

        found = await domains(root)
        shown_s = with_cluster_members(found["c"]).as_of_time.seconds
        assert shown_s == found["zone"].as_of_time.seconds < found["c"].as_of_time.seconds - 100
        (node,) = (
            await root.stub.ListNodes(
                node_pb2.ListNodesRequest(filter="sync_debt > 100s AND sync_debt < 200s", view=node_pb2.NODE_VIEW_FULL)
            )
        ).nodes
        assert node.connectivity.last_known.mode == connectivity_pb2.CONNECTIVITY_MODE_LIVE
        assert 100 < node.connectivity.sync_debt.behind.seconds < 200
