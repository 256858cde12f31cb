"""Tests moving a zone from region a to region b, with real controllers and sync sessions."""

from contextlib import suppress
from pathlib import Path

import grpc
import pytest

from controller.config.moves import apply_moves, read_moves
from controller.features.moves import switch
from controller.features.moves.progress import build_move_message
from controller.features.moves.switch import complete_switch
from controller.fleet.dispatch.desired_state import DesiredStates
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.state_view import exists, find_node_placement
from controller.fleet.supply.release_index import ReleaseIndex
from controller.replica.directory import ReplicaDirectory
from federation.events.aspects import DESIRED_STATE, ENROLLMENT, LINK_STATE, TRUST_CHAIN
from federation.events.identifiers import Key
from federation.state.moves import get_known_moves, move_key, read_reply, reply_key
from souverix.internal.v1.moves_pb2 import DomainMove, MoveReply
from souverix.internal.v1.records_pb2 import EnrollmentRecord
from souverix.v1 import access_pb2, connectivity_pb2, enrollment_pb2, move_pb2, node_pb2, options_pb2, replica_pb2
from tests.support.builders.components import app
from tests.unit.controller.features.moves.moving_zone import (
    MOVE,
    call_rpc,
    move_zone,
    rpc_error_text,
    start_successor,
    wait_for_move,
    wait_until_in_sync,
    wait_until_move_closed,
    wait_until_stopped_for_switch,
)
from tests.unit.controller.harness import PRINCIPAL
from tests.unit.controller.linked_federation import ControllerTree
from tools.lab.waiting import DEADLINE_S, until

pytestmark = pytest.mark.federation


async def test_move_preserves_acknowledged_writes_and_history(tree: ControllerTree) -> None:
    root, zone = tree["global"], tree["zone"]
    await call_rpc(root, "StartMove", **MOVE)
    acknowledged = ["own"]
    with suppress(grpc.aio.AioRpcError):  # Until the zone has stopped writing.
        for number in range(200):
            await zone.create_policy("zone", policy := f"p{number}")
            acknowledged.append(policy)
            await zone.clock.advance(seconds=0.005)
    assert 1 < len(acknowledged) < 200
    await wait_until_stopped_for_switch(zone)
    successor = await start_successor(tree)
    await wait_for_move(root, "DONE")

    assert successor.state.authority.get_path("zone-b") == ("global", "b", "zone-b")
    assert successor.state.authority.get_path("a") is None
    assert all(exists(successor.state, "zone-b", f"policies/{name}") for name in acknowledged)
    for controller in (root, tree["b"], successor):
        home = find_node_placement(controller.state, "nodes/n1")
        assert home is not None
        assert (home.domain, home.disputed) == ("zone-b", False)
    await until(lambda: successor.replica.is_leader, "the successor's leader")
    reply = await successor.create_policy("zone-b", "after", durable_at="global")
    assert list(reply.receipt.durable_at) == ["zone-b", "b", "global"]
    assert not (await call_rpc(root, "GetDomain", name="domains/zone-b")).domain.conflicted_aspects
    assert (await call_rpc(root, "GetDomain", name="domains/zone")).domain.retirement.successor == "zone-b"
    events = (await call_rpc(root, "ListEvents", node="n1", kinds=["EVENT_KIND_RECORD"])).events
    assert {event.domain for event in events} == {"zone", "zone-b"}
    assert (await call_rpc(root, "StartMove", **MOVE)).move.phase == move_pb2.MOVE_PHASE_DONE


async def test_nodes_keep_zone_revisions_and_switch_to_the_new_parents_revisions(tree: ControllerTree) -> None:
    root, domains = tree["global"], ("a", "b", "zone")
    for domain in domains:
        spec = {"components": {domain: {"target_version": "1"}}, "tags": ["sip"], "strategy": {}}
        await call_rpc(tree[domain], "CreatePolicy", domain=domain, policy_id="sip", spec=spec)
    keys = [DomainRollout(domain, domain, "policies/sip").key_in(domain) for domain in domains]
    await until(lambda: all((record := key.read(root.state)) and record.is_stable for key in keys))
    await call_rpc(tree["zone"], "CreateNode", domain="zone", node_id="n9", spec={"tags": ["sip"]})
    assert set(DesiredStates(tree["zone"].state).resolve_spec("zone", "n9").components) - {"app"} == {"a", "zone"}
    await call_rpc(root, "StartMove", **MOVE)
    await wait_until_stopped_for_switch(tree["zone"])
    successor = await start_successor(tree)
    await wait_for_move(root, "DONE")
    assert set(DesiredStates(successor.state).resolve_spec("zone-b", "n9").components) - {"app"} == {"b", "zone"}


async def test_site_can_move_twice_including_directly_under_the_coordinator(tree: ControllerTree) -> None:
    root = tree["global"]
    release = {"kind": 5, "component": "app", "version": "2.0", "digest": f"sha256:{'a' * 64}"}
    await call_rpc(tree["zone"], "CreateArtifact", domain="zone", artifact_id="app", spec=release)
    await call_rpc(root, "StartMove", **MOVE)
    await wait_until_stopped_for_switch(tree["zone"])
    successor = await start_successor(tree)
    await wait_for_move(root, "DONE")
    await successor.create_policy("zone-b", "between", durable_at="global")
    await wait_until_in_sync(root, "zone-b")
    await wait_until_move_closed(root)
    await call_rpc(root, "StartMove", domain="zone-b", parent="global", successor="zone-c")
    await wait_until_stopped_for_switch(successor)
    last = await start_successor(tree, "zone-b")
    await until(lambda: "zone-b" in root.state.authority.retired, "the end of the second move")
    assert last.has_policy("zone-c", "own")
    assert last.has_policy("zone-c", "between")
    claim = ReleaseIndex(last.state).claim("zone-c", "2.0", "app")
    assert claim == ("zone-c", "app", "2.0", release["digest"])
    assert apply_moves(tree["zone"].config) == last.config


async def test_switch_completes_on_restart_after_a_crash_at_any_step(
    tree: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    zone = tree["zone"]
    await call_rpc(tree["global"], "StartMove", **MOVE)
    await wait_until_stopped_for_switch(zone)

    def crash(directory: Path) -> None:
        raise OSError("power cut")

    crashes = 0
    with monkeypatch.context() as patched:
        patched.setattr(switch, "sync_directory", crash)
        while not read_moves(zone.directory):
            with pytest.raises(OSError, match="power cut"):
                complete_switch(zone.config)
            crashes += 1
    assert crashes > 1
    zone.config = apply_moves(zone.config)
    assert (await start_successor(tree)).name == "zone-b-control"
    await wait_for_move(tree["global"], "DONE")
    assert (zone.directory / "former" / "zone" / "log.sqlite").exists()


async def test_dry_run_reports_node_changes_and_writes_nothing(tree: ControllerTree) -> None:
    root = tree["global"]
    for region, version in (("a", "1.0"), ("b", "2.0")):
        if region == "a":
            await tree["a"].create_policy("a", "base")
        policy = {"name": f"domains/{region}/policies/base", "spec": {"components": app(version)}}
        await call_rpc(tree[region], "UpdatePolicy", policy=policy)
        await tree[region].create_policy(region, "other", durable_at="global")
    reply = await call_rpc(root, "StartMove", validate_only=True, **MOVE)
    assert reply.node_count == 1
    assert reply.effects[:3] == [
        "components.app.target_version changes (1.0 -> 2.0) for 1 node: n1",
        "no longer inherited from a: policies base, other",
        "newly inherited from b: policies base, other",
    ]
    assert "NOT_FOUND" in await rpc_error_text(root, "GetMove", domain="zone")

    domain = {"name": "domains/global", "spec": {"requires_approval": True}}
    await call_rpc(root, "UpdateDomain", domain=domain)
    assert "requires approval" in await rpc_error_text(root, "StartMove", **MOVE)
    await root.write(Key("zone", "nodes/n1", DESIRED_STATE), node_pb2.DesiredState(components=app("1.0")))
    await call_rpc(root, "StartMove", validate_only=True, **MOVE)


async def test_policies_keep_their_revisions_under_a_parent_that_requires_approval(tree: ControllerTree) -> None:
    domain = {"name": "domains/b", "spec": {"requires_approval": True}}
    await call_rpc(tree["b"], "UpdateDomain", domain=domain, durable_at="global")
    await tree["b"].clock.advance(seconds=1)
    created = await tree["zone"].create_policy("zone", "later", durable_at="global")
    successor = await move_zone(tree)
    policy = (await call_rpc(successor, "GetPolicy", name="domains/zone-b/policies/later")).policy
    assert policy.stable_revision == created.policy.latest_revision


async def test_a_move_does_not_release_revisions_that_await_approval(tree: ControllerTree) -> None:
    domain = {"name": "domains/a", "spec": {"requires_approval": True}}
    await call_rpc(tree["a"], "UpdateDomain", domain=domain, durable_at="global")
    await tree["global"].clock.advance(seconds=1)
    await tree["zone"].create_policy("zone", "waiting", durable_at="global")
    successor = await move_zone(tree)
    policy = (await call_rpc(successor, "GetPolicy", name="domains/zone-b/policies/waiting")).policy
    assert (policy.awaits_approval, policy.current_revision) == (True, "")


async def test_lossy_move_is_rejected_with_all_blockers(tree: ControllerTree) -> None:
    root, zone = tree["global"], tree["zone"]
    assert "a controller upstream of both" in await rpc_error_text(tree["a"], "StartMove", **MOVE)
    assert "ALREADY_EXISTS" in await rpc_error_text(root, "StartMove", **MOVE | {"successor": "a"})
    assert "current parent of zone" in await rpc_error_text(root, "StartMove", **MOVE | {"parent": "a"})
    await call_rpc(zone, "IssueCommand", request_id="1", targets={"nodes": ["n1"]}, action={"ping": {}})
    await call_rpc(zone, "CreateDomain", domain_id="rack", spec={"parent": "zone"})
    spec = {"components": app("2"), "strategy": {"max_unavailable": 1}}
    await call_rpc(zone, "CreatePolicy", domain="zone", policy_id="r", spec=spec, durable_at="global")
    await zone.clock.advance(seconds=5)
    await zone.stop()
    await until(lambda: not tree["a"].links.link_up(zone.name), "the end of the link")
    await tree["a"].create_policy("a", "later", durable_at="global")
    message = await rpc_error_text(root, "StartMove", **MOVE)
    for reason in ("child domains rack", "unfinished commands", "zone/r would be lost"):
        assert reason in message


async def test_a_zone_that_is_not_in_sync_does_not_move(tree: ControllerTree) -> None:
    await tree["b"].stop()
    await until(lambda: not tree["global"].links.link_up("b-control"), "the end of the link")
    assert "of b is not in sync" in await rpc_error_text(tree["global"], "StartMove", **MOVE)


async def test_zone_that_cannot_reach_the_new_parent_keeps_working_and_can_cancel_the_move(
    tree: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nowhere(self: ReplicaDirectory) -> replica_pb2.ReplicaAddresses:
        return replica_pb2.ReplicaAddresses(controllers=["127.0.0.1:1"])

    root = tree["global"]
    with monkeypatch.context() as patched:
        patched.setattr(ReplicaDirectory, "addresses", nowhere)
        await call_rpc(root, "StartMove", **MOVE)
        await wait_for_move(root, "but it cannot reach b-control")
    await tree["zone"].create_policy("zone", "meanwhile", durable_at="global")
    other = MOVE | {"successor": "zone-x"}
    assert "wait for that move to finish, or cancel it" in await rpc_error_text(root, "StartMove", **other)
    await call_rpc(root, "CancelMove", domain="zone")

    # The zone holds a certificate for the successor's path, so that ID stays reserved.
    region = tree["b"]
    await until(lambda: get_known_moves(region.state)[0].phase == move_pb2.MOVE_PHASE_CANCELLED, "the end")
    for controller in (root, region):
        taken = await rpc_error_text(controller, "CreateDomain", domain_id="zone-b", spec={"parent": controller.domain})
        assert "is permanently reserved for the successor of zone" in taken
        token = enrollment_pb2.CreateJoinTokenRequest(
            domain="b", spec={"kind": enrollment_pb2.ENROLLMENT_KIND_CONTROLLER, "name": "zone-b"}
        )
        with pytest.raises(grpc.aio.AioRpcError, match="successor of zone"):
            await controller.stub.CreateJoinToken(token, metadata=PRINCIPAL)

    await call_rpc(root, "StartMove", **MOVE)
    await wait_for_move(root, "COPIED")
    assert "only before its successor domain zone-b is created" in await rpc_error_text(
        root, "CancelMove", domain="zone"
    )


async def test_permissions_in_both_regions_are_not_sufficient(tree: ControllerTree) -> None:
    root = tree["global"]
    for domain, member in (("a", "user:ann"), ("a", "user:bea"), ("b", "user:bea")):
        request = access_pb2.CreateRoleBindingRequest(
            domain=domain, binding_id=member[5:], spec={"role": options_pb2.ROLE_DOMAIN_ADMIN, "members": [member]}
        )
        await root.stub.CreateRoleBinding(request, metadata=PRINCIPAL, timeout=DEADLINE_S)
    root.replica.authorizer.enforced = True
    assert "or you do not have permission to read it" in await rpc_error_text(root, "StartMove", "user:ann", **MOVE)
    assert "PERMISSION_DENIED" in await rpc_error_text(root, "StartMove", "user:bea", **MOVE)


@pytest.mark.parametrize("phase", [move_pb2.MOVE_PHASE_CANCELLED, move_pb2.MOVE_PHASE_ORDERED])
async def test_forged_move_neither_blocks_other_moves_nor_reserves_an_id(
    tree: ControllerTree, phase: move_pb2.MovePhase
) -> None:
    root, region = tree["global"], tree["a"]
    for successor in ("zone-b", "wanted"):
        made_up = DomainMove(
            domain="zone",
            source="zone",
            parent="x",
            successor=successor,
            coordinator=region.name,
            order_id=2**64 - len(successor) - (successor == "wanted"),
            phase=phase,
        )
        await region.write(move_key("zone", made_up), made_up)
    await until(lambda: len(get_known_moves(root.state)) == 2, "the records at the root")
    await call_rpc(root, "CreateDomain", domain_id="wanted", spec={"parent": "global"})
    await call_rpc(root, "StartMove", **MOVE)
    assert (await wait_for_move(root, "COPIED")).controller == root.name


async def test_zone_cannot_move_while_a_site_is_moving_under_it(tree: ControllerTree) -> None:
    root, region, zone = tree["global"], tree["a"], tree["zone"]
    arriving = DomainMove(
        domain="zone",
        source="x",
        parent="zone",
        successor="y",
        coordinator=region.name,
        order_id=1,
        phase=move_pb2.MOVE_PHASE_ORDERED,
    )
    await region.write(move_key("zone", arriving), arriving)
    await until(lambda: read_reply(zone.state, arriving, "zone").HasField("offer"), "the offer")
    await call_rpc(root, "StartMove", **MOVE)
    await wait_for_move(root, "but x is being moved under zone")


async def test_long_error_from_another_controller_is_truncated(tree: ControllerTree) -> None:
    root = tree["global"]
    move = DomainMove(source="zone", parent="b", successor="zone-b", order_id=1, phase=move_pb2.MOVE_PHASE_ORDERED)
    await tree["b"].write(reply_key("b", move), MoveReply(order_id=1, problem="x" * 100_000))
    await until(lambda: read_reply(root.state, move, "b").problem, "the problem")
    assert 100 < build_move_message(root.state, move).waiting_for.count("x") < 1024


async def test_a_node_is_not_live_and_is_awaited_until_it_connects_to_the_successor(tree: ControllerTree) -> None:
    root, zone = tree["global"], tree["zone"]
    live = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
    await zone.write(Key("zone", "nodes/n1", LINK_STATE), live)
    for node, certificate in (("n1", b"der"), ("not-approved", b"")):
        record = EnrollmentRecord(kind=enrollment_pb2.ENROLLMENT_KIND_NODE, certificate=certificate)
        await zone.write(Key("zone", f"enrollments/{node}", ENROLLMENT), record)
    successor = await move_zone(tree)
    link = (await call_rpc(successor, "GetNode", name="nodes/n1")).node.connectivity.link
    assert (link.mode, link.reason) == (connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS, "moved")
    assert (await wait_for_move(root, "DONE")).absent_nodes == ["n1"]
    await successor.write(Key("zone-b", "nodes/n1", TRUST_CHAIN), TRUST_CHAIN.message())
    await successor.create_policy("zone-b", "after", durable_at="global")
    assert (await wait_for_move(root, "DONE")).absent_nodes == []
