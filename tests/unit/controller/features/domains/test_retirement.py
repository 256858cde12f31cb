"""Tests that a retired domain is excluded from totals, that its history is retained, and that its controller is
rejected.
"""

import asyncio
import itertools
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf import message_factory

from controller.errors.exceptions import AccessDenied
from controller.fleet.state_view import timestamp
from controller.replica.children import id_conflict_reason
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.bundle.peers import get_bundle_peer
from controller.telemetry import catalogue
from federation.errors import AlreadyExists, InvalidWrite, NotFound, WrongState
from federation.events.aspects import DOMAIN_ROLLOUT, LINK_STATE, POLICY
from federation.events.identifiers import Key
from souverix.client import AsyncClient, Context
from souverix.client.errors import ApiError
from souverix.console.app import Console, Renderer
from souverix.v1 import (
    attention_pb2,
    audit_pb2,
    command_pb2,
    conflict_pb2,
    connectivity_pb2,
    domain_pb2,
    enrollment_pb2,
    graph_pb2,
    node_pb2,
    policy_pb2,
    rollout_pb2,
)
from tests.support.builders.components import app
from tests.unit.controller.features.metrics.recorded_gauges import record_gauges
from tests.unit.controller.harness import PRINCIPAL, Controller, as_caller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tests.unit.controller.neighbours import METHODS
from tests.unit.controller.rpc.partitioned_zone import ADMIN, FLEET_ADMIN, ZONE, run_partitioned_zone
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

ALICE = as_caller()
CURRENT = (("souverix-read", "current"),)


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    """global ── region ── zone, with a node and a policy in the zone."""
    async with run_controller_tree(tmp_path) as running:
        running.add("global")
        running.add("region", "global")
        zone = running.add("zone", "region")
        await running.start()
        await zone.create_node("n1", "zone")
        await zone.create_policy("zone", "base", durable_at="global")
        yield running


async def retire(controller: Controller, domain: str, **fields: Any) -> Any:
    request = domain_pb2.RetireDomainRequest(name=f"domains/{domain}", reason="closed", **fields)
    return await controller.api.retire_domain(request, ALICE)


async def close_zone(tree: ControllerTree) -> None:
    """Stops the zone, and waits until the root knows that."""
    await tree["zone"].stop()
    await shows(tree["global"], "CONTROLLER_DISCONNECTED")


async def attention(controller: Controller) -> dict[str, str]:
    reply = await controller.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest())
    names = (attention_pb2.AttentionKind.Name(item.kind) for item in reply.items)
    return {name.removeprefix("ATTENTION_KIND_"): item.cause for name, item in zip(names, reply.items, strict=True)}


async def shows(controller: Controller, *kinds: str) -> dict[str, str]:
    """Advances time until a controller shows items of exactly these kinds. Returns their causes."""
    for _ in range(60):
        if (items := await attention(controller)).keys() == set(kinds):
            return items
        await controller.clock.advance(seconds=1)
    raise AssertionError(items)


async def domains(controller: Controller, **fields: Any) -> list[str]:
    reply = await controller.api.list_domains(domain_pb2.ListDomainsRequest(**fields), ALICE)
    return [domain.id for domain in reply.domains]


async def nodes(controller: Controller, **fields: Any) -> list[str]:
    reply = await controller.api.list_nodes(node_pb2.ListNodesRequest(**fields), ALICE)
    return [node.id for node in reply.nodes]


async def test_retired_site_is_excluded_from_totals_and_retains_its_history(tree: ControllerTree) -> None:
    root, region = tree["global"], tree["region"]
    await close_zone(tree)
    ping = command_pb2.IssueCommandRequest(targets={"nodes": ["n1"]}, action={"ping": {}})
    command = (await root.api.issue_command(ping, ALICE)).command
    watch = root.stub.WatchPolicies(policy_pb2.WatchPoliciesRequest())
    steps = aiter(watch)
    assert (await anext(steps)).changed.id == "base"
    token = (await anext(steps)).resume_token
    before = timestamp(wall_clock_ms())
    await root.clock.advance(seconds=1)

    assert (await retire(root, "zone")).domain.retirement.principal == "user:alice"

    for place in (root, region):
        await shows(place)
        assert await domains(place) == ["global", "region"]
        assert await domains(place, retired=True) == ["zone"]
        assert not (await place.api.list_policies(policy_pb2.ListPoliciesRequest(), ALICE)).policies
    assert [peer.controller for peer in region.links.peers()] == [root.name]
    assert not (await region.stub.ListNodes(node_pb2.ListNodesRequest(), metadata=CURRENT)).nodes
    await root.clock.advance(seconds=20)
    assert not (await root.stub.ListNodes(node_pb2.ListNodesRequest(), metadata=CURRENT)).nodes
    assert not root.replica.nodes.columns.column("present").any()
    graph = await root.api.get_graph(graph_pb2.GetGraphRequest(root="domains/region"), ALICE)
    assert "zone" not in str(graph)
    request = command_pb2.GetCommandRequest(name=command.name)
    ended = (await root.api.get_command(request, ALICE)).command
    assert (ended.done, ended.deliveries.indeterminate) == (True, 1)
    with pytest.raises(NotFound, match="retired with its domain zone"):
        await root.api.get_node(node_pb2.GetNodeRequest(name="nodes/n1"), ALICE)
    with pytest.raises(grpc.aio.AioRpcError, match="zone is retired"):
        await root.create_policy("zone", "late")
    resumed = root.stub.WatchPolicies(policy_pb2.WatchPoliciesRequest(resume_token=token))
    for stream, cause in ((steps, "a domain was retired"), (resumed, "resume_token is too old")):
        with pytest.raises(grpc.aio.AioRpcError, match=f"{cause}.*restart the watch"):
            _ = [step async for step in stream]

    assert await nodes(root, as_of_time=before) == ["n1"]
    assert await nodes(root, as_of_time=before, domain="zone") == ["n1"]
    assert await nodes(root, as_of_time=timestamp(wall_clock_ms())) == []
    assert await domains(root, as_of_time=before) == ["global", "region", "zone"]
    past = node_pb2.GetNodeRequest(name="nodes/n1", as_of_time=before)
    assert (await root.api.get_node(past, ALICE)).node.domain == "zone"
    events = await root.api.list_events(node_pb2.ListEventsRequest(node="n1", kinds=["EVENT_KIND_RECORD"]), ALICE)
    assert events.events
    audit = await root.api.list_audit_entries(audit_pb2.ListAuditEntriesRequest(domain="zone"), ALICE)
    assert "CreatePolicy" in str(audit)
    assert root.audited("souverix.v1.DomainService/RetireDomain")

    for place in (region, root):
        await place.stop()
        await place.start()
        assert await domains(place) == ["global", "region"]
        await place.replica.nodes.catch_up()
        assert not place.replica.nodes.columns.column("present").any()


async def test_metrics_and_console_exclude_a_retired_zone(
    tree: ControllerTree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = tree["global"]
    live = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
    await root.write(Key("zone", "nodes/n1", LINK_STATE), live)
    monkeypatch.setattr("controller.features.metrics.gauges.MAX_POLL_INTERVAL_S", 0.1)
    context = Context(server=root.address, principal="user:alice")
    async with record_gauges(root, tmp_path) as telemetry, AsyncClient(context) as client:
        modes, console = telemetry.gauges[catalogue.NODE_MODES.name], Console(client, Renderer())

        async def counted() -> list[bool]:
            found = []
            for page, link in (
                ("/", "/domains/zone"),
                ("/domains/region", "/domains/zone"),
                ("/domains/global/nodes", "/nodes/n1"),
            ):
                view = await console._load(page)  # noqa: SLF001 it raises what a page hides
                found.append(link in Renderer().render(view))
            return found

        await until(lambda: "zone" in str(modes()), "the zone's gauges")
        assert await counted() == [True] * 3
        await retire(root, "zone", force=True)
        await until(lambda: "zone" not in str(modes()), "the end of the zone's gauges")
        assert await counted() == [False] * 3


async def test_known_retired_ids_are_rejected_with_a_remedy(tree: ControllerTree) -> None:
    root = tree["global"]
    await retire(root, "zone", force=True)
    controller = {"kind": enrollment_pb2.ENROLLMENT_KIND_CONTROLLER, "name": "zone"}
    new_id = "choose an ID that has never been used"
    for method, request, step in (
        (
            "CreateJoinToken",
            enrollment_pb2.CreateJoinTokenRequest(
                domain="region", spec={"kind": enrollment_pb2.ENROLLMENT_KIND_NODE, "node": "n1"}
            ),
            new_id,
        ),
        ("CreateJoinToken", enrollment_pb2.CreateJoinTokenRequest(domain="region", spec=controller), new_id),
        ("CreateNode", node_pb2.CreateNodeRequest(domain="region", node_id="n1", spec={}), new_id),
        ("CreateDomain", domain_pb2.CreateDomainRequest(domain_id="zone", spec={"parent": "global"}), new_id),
        ("GetNode", node_pb2.GetNodeRequest(name="nodes/n1"), "souverixctl get events n1"),
    ):
        with pytest.raises(grpc.aio.AioRpcError) as exc_info:
            await getattr(root.stub, method)(request, metadata=PRINCIPAL)
        assert step in ApiError.of(exc_info.value, method, root.address).next_step, request


async def test_rollouts_do_not_wait_for_a_retired_zone(tree: ControllerTree) -> None:
    root = tree["global"]
    await close_zone(tree)
    spec = policy_pb2.PolicySpec(components=app("2.0"), strategy={"max_unavailable": 1})
    created = policy_pb2.CreatePolicyRequest(domain="global", policy_id="r", spec=spec)
    name = (await root.api.create_policy(created, ALICE)).policy.name

    async def silent_domains() -> int:
        for _ in range(10):
            await root.clock.advance(seconds=1)
        return DOMAIN_ROLLOUT.require(root.state, "global", "runs/global.r").silent_domains

    assert await silent_domains() == 1
    await retire(root, "zone")
    assert await silent_domains() == 0
    explained = await root.api.explain_rollout(rollout_pb2.ExplainRolloutRequest(name=name), ALICE)
    assert [domain.domain for domain in explained.domains] == ["global", "region"]


async def test_reconnecting_retired_zone_gets_the_reason_and_retains_its_writes(tree: ControllerTree) -> None:
    region, zone = tree["region"], tree["zone"]
    await close_zone(tree)
    await retire(region, "zone")
    await zone.start()
    await zone.create_policy("zone", "meanwhile")

    await until(lambda: "was retired" in zone.links.peers()[0].last_error, "the refusal")
    item = (await shows(zone, "DOMAIN_RETIRED", "CONTROLLER_DISCONNECTED"))["DOMAIN_RETIRED"]
    assert "by user:alice (closed); region-control has received no events from it since 2" in item
    assert zone.has_policy("zone", "meanwhile")
    assert await nodes(zone) == ["n1"]
    assert not region.has_policy("zone", "meanwhile")
    with pytest.raises(WrongState, match="zone was retired"):
        get_bundle_peer(region.config, region.state, zone.name)


async def test_a_region_in_use_is_retired_only_by_force_and_with_its_subtree(tree: ControllerTree) -> None:
    root, region = tree["global"], tree["region"]
    with pytest.raises(WrongState, match="has subdomains: zone"):
        await retire(root, "region", force=True)
    with pytest.raises(WrongState, match="region-control is connected"):
        await retire(root, "region", include_subtree=True)
    with pytest.raises(WrongState, match="is the root"):
        await retire(root, "global", include_subtree=True, force=True)
    with pytest.raises(InvalidWrite, match="reason is required"):
        await root.api.retire_domain(domain_pb2.RetireDomainRequest(name="domains/zone"), ALICE)
    await retire(root, "region", include_subtree=True, force=True, validate_only=True)
    assert await domains(root, retired=True) == []

    await retire(root, "region", include_subtree=True, force=True)

    await until(lambda: "was retired" in region.links.peers()[0].last_error, "the end of the link")
    assert await domains(root, retired=True) == ["region", "zone"]
    assert await domains(region) == ["global", "region", "zone"]
    assert not (await retire(root, "zone")).receipt.positions
    request = domain_pb2.CreateDomainRequest(domain_id="zone", spec={"parent": "global"})
    with pytest.raises(AlreadyExists):
        await root.api.create_domain(request, ALICE)
    assert "is retired" in id_conflict_reason(root.state, "zone", "other-control", "global")
    assert id_conflict_reason(root.state, "other", "zone-control", "global")


async def test_site_cannot_be_deleted_whether_or_not_it_is_connected(tree: ControllerTree) -> None:
    region, deletion = tree["region"], domain_pb2.DeleteDomainRequest(name="domains/zone")
    await region.api.delete_node(node_pb2.DeleteNodeRequest(name="nodes/n1"), ALICE)
    with pytest.raises(WrongState, match="has its own controller, zone-control"):
        await region.api.delete_domain(deletion, ALICE)
    await close_zone(tree)
    with pytest.raises(WrongState, match="has its own controller, zone-control"):
        await region.api.delete_domain(deletion, ALICE)

    assert await domains(region) == ["global", "region", "zone"]


async def test_name_of_a_retired_site_cannot_be_reused(tree: ControllerTree) -> None:
    region = tree["region"]
    await close_zone(tree)
    await retire(region, "zone")
    await shows(tree["global"])

    shutil.rmtree(tree["zone"].directory)
    newcomer = tree.add("zone", "region")
    with pytest.raises(AlreadyExists, match="zone is retired"):
        await region.api.register_child(region.unregistered.pop(), ALICE)
    await newcomer.start()

    assert "needs a new ID" in (await shows(newcomer, "DOMAIN_RETIRED"))["DOMAIN_RETIRED"]
    assert not region.state.keys.has_key(newcomer.name, newcomer.signer.key_id)


async def test_retirement_requires_an_upstream_admin_and_clears_conflicts_and_roles(tmp_path: Path) -> None:
    async with run_partitioned_zone(tmp_path) as zone:
        top, versions = zone.root, [policy_pb2.PolicySpec(version=version) for version in "12"]
        await zone.lose(Key(ZONE, "policies/p", POLICY), *versions)
        await top.receive_from(zone.zone)
        request = domain_pb2.RetireDomainRequest(name=f"domains/{ZONE}", reason="closed")
        listing = conflict_pb2.ListConflictsRequest()
        assert (await top.api.list_conflicts(listing, FLEET_ADMIN)).conflicts

        with pytest.raises(AccessDenied, match="requires the domain-admin role"):
            await top.api.retire_domain(request, ADMIN)
        await top.api.retire_domain(request, FLEET_ADMIN)

        assert not (await top.api.list_conflicts(listing, FLEET_ADMIN)).conflicts
        listing.domain = ZONE
        assert (await top.api.list_conflicts(listing, FLEET_ADMIN)).conflicts
        assert not top.replica.authorizer.build_visibility_predicate(ADMIN)(ZONE)


async def test_a_domain_with_nodes_of_another_controller_needs_force(tmp_path: Path) -> None:
    async with serve_root(tmp_path) as root:
        await root.declare("cluster")
        await root.create_node("n1", "cluster")
        with pytest.raises(WrongState, match="cluster still has nodes"):
            await retire(root, "cluster")
        await retire(root, "cluster", force=True)
        assert await nodes(root) == []


async def test_no_rpc_crashes_on_a_retired_domain(tree: ControllerTree) -> None:
    root = tree["global"]
    await close_zone(tree)
    before = timestamp(wall_clock_ms())
    await root.clock.advance(seconds=1)
    await retire(root, "zone")
    names = ("domains/zone", "nodes/n1", "controllers/zone-control", "domains/zone/policies/base")
    for name, as_of in itertools.product(names, (None, before)):
        fields = {"domain": "zone", "node": "n1", "controller": "zone-control", "reason": "why"}
        fields |= dict.fromkeys(("name", "root", "vertex", "from", "to"), name)
        for method in METHODS.values():
            if method.client_streaming or method.server_streaming:
                continue
            request: Any = message_factory.GetMessageClass(method.input_type)()
            for field in method.input_type.fields:
                if field.name in fields and field.type == field.TYPE_STRING and not field.is_repeated:
                    setattr(request, field.name, fields[field.name])
                elif field.name == "as_of_time" and as_of is not None:
                    request.as_of_time.CopyFrom(as_of)
            call = getattr(root.stub, method.name)(request)
            answers: Any = await asyncio.gather(call, return_exceptions=True)
            assert "StatusCode.INTERNAL" not in str(answers[0]), (method.name, request)
