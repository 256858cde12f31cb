"""A stolen controller cannot claim future events or key generations, or alter pruned history."""

from functools import partial
from unittest import mock

import pytest

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.record import (
    LAST_GENERATION,
    Assignment,
    is_in_transit,
    read_assignment,
    write_assignment,
)
from federation.events.aspects import EXISTENCE, NODE_ASSIGNMENT, PLACEMENT, STREAM_REVOKED
from federation.events.causality import join
from federation.events.identifiers import Dot, Key, Origin
from federation.writes.node_chains import LAST_EPOCH
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import decide_revocation
from souverix.internal.v1.records_pb2 import Placement
from souverix.v1 import controller_pb2, node_pb2
from tests.fleet import theft
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.replication import assert_log_verifies, create_policy, policy_versions

#: Time after which a waiting stream has an attention item.
REPORT_TIME_S = 660

NODE = "nodes/edge"


def create_binding(zone: Controller) -> None:
    zone.ctl("create role-binding zone/door --role domain-admin --member user:former --wait-durable global")


def has_binding(at: Controller) -> bool:
    return "user:former" in at.ctl("get role-bindings --domain zone").out


def forge_context(fleet: Fleet, forger: Controller, victim: Controller) -> None:
    """Writes the binding again, claiming to supersede all future writes of `victim`."""
    key = Key("zone", "bindings/door", EXISTENCE)
    [current] = theft.replica_of(forger).state.siblings(key)
    context = join([((current.dot,), Dot(Origin(victim.id, "1"), 10**9))])
    theft.commit(fleet, forger, lambda p: p.write(*key, current.body(), principal="user:alice", context=context))


def discard_batch(at: Controller) -> None:
    [batch] = at.api.ListUnappliedBatches(controller_pb2.ListUnappliedBatchesRequest()).batches
    at.ctl("federation discard-batch", batch.name, "--reason=forged")


def test_voiding_removes_a_thiefs_concurrent_and_orphaned_writes(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    create_binding(zone)
    since, key = theft.mark_time(fleet), Key("zone", "bindings/door", EXISTENCE)
    [genuine] = theft.replica_of(root).state.siblings(key)

    def flood(proposal: Proposal) -> None:
        write, last = partial(proposal.write, *key, genuine.body(), principal=""), genuine
        for number in range(10):
            last = write(context=join([((last.dot,), Dot(Origin(f"x{number}", "1"), 1))]))
        for _ in range(10):
            write(context=())

    theft.commit(fleet, zone, flood)
    state = theft.replica_of(root).state
    assert (len(state.siblings(key)), len(state.orphaned_writes[key])) == (11, 9)
    zone.stop()

    theft.revoke(fleet, zone, since)

    state = theft.replica_of(root).state
    assert state.siblings(key) == (genuine,)
    assert not state.orphaned_writes


def test_a_zone_cannot_make_its_parent_ignore_a_deletion(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    create_binding(zone)
    forge_context(fleet, zone, root)
    zone.stop()
    theft.revoke(fleet, zone)

    root.ctl("delete role-binding zone/door")

    assert not has_binding(root)


@pytest.mark.parametrize("action", ["discard", "revoke"])
def test_an_honest_zone_recovers_from_an_inherited_context(fleet: Fleet, action: str) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    create_binding(zone)
    zone.ctl("create node edge")
    # An honest controller removes claims on its own future.
    with mock.patch("federation.writes.proposal.protect", lambda context, *_: context):
        forge_context(fleet, region, region)
    zone.ctl("delete role-binding zone/door")
    zone.ctl("create node later")
    zone.ctl("set desired-state edge --config app:lane=state --wait-durable global")
    assert "lane" in root.ctl("get node edge -o json").out
    assert "later" not in root.ctl("get nodes").out

    if action == "revoke":
        theft.revoke(fleet, region)
    else:
        fleet.advance(seconds=REPORT_TIME_S)
        [item] = root.attention("STREAM_WAITING")
        assert "discard-batch" in str(item)
        discard_batch(root)
        fleet.advance(seconds=RECONNECT_TIME_S)
        assert has_binding(zone)

    assert "later" in root.ctl("get nodes").out
    assert has_binding(root) == (action == "discard")
    assert not root.attention("STREAM_WAITING")


def test_the_root_discards_a_regions_batch_in_a_zone(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    create_binding(fleet.add_controller("zone", region))
    forge_context(fleet, region, root)

    discard_batch(root)

    assert not theft.replica_of(root).state.blocked


def test_a_zone_repeats_a_write_that_a_forged_context_has_superseded(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    create_binding(zone)
    forge_context(fleet, fleet.root, zone)

    values = theft.replica_of(fleet.root).state.siblings(Key("zone", "bindings/door", EXISTENCE))
    assert {value.origin.controller for value in values} == {fleet.root.id, zone.id}


def test_a_zone_escapes_a_forged_context_that_outlasts_the_revocation(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    create_binding(zone := fleet.add_controller("zone", region))
    forge_context(fleet, region, zone)
    theft.rebuild(fleet, region)

    zone.ctl("delete role-binding zone/door")
    fleet.advance(seconds=10)

    assert not has_binding(zone)
    assert not has_binding(fleet.root)
    assert theft.replica_of(zone).incarnation == "1"


@pytest.mark.parametrize("epoch", [10**9, LAST_EPOCH])
def test_a_node_moves_after_a_thief_has_used_up_its_counters(fleet: Fleet, epoch: int) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    zone.ctl("create node edge --wait-durable global")

    def use_up(proposal: Proposal) -> None:
        write = partial(proposal.write, principal="user:alice")
        write("region", NODE, PLACEMENT, Placement(domain="zone", epoch=epoch))
        write("zone", NODE, NODE_ASSIGNMENT, Assignment(generation=LAST_GENERATION))

    theft.commit(fleet, region, use_up)
    theft.rebuild(fleet, region)
    theft.commit(fleet, zone, lambda p: write_assignment(p, "zone", NODE, read_assignment(p, "zone", NODE), ""))

    for domain in ("global", "zone", "global", "region", "zone"):
        root.ctl(f"set placement edge --domain {domain}")
        fleet.advance(seconds=5)
        assert root.api.GetNode(node_pb2.GetNodeRequest(name=NODE)).node.domain == domain


def test_a_node_does_not_wait_for_an_assignment_from_a_revoked_mover(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    zone.ctl("create node edge --wait-durable global")
    placement = Placement(domain="zone", epoch=2, assignment_generation=LAST_GENERATION)
    theft.commit(fleet, region, lambda p: p.write("zone", NODE, PLACEMENT, placement, principal=""))
    assert is_in_transit(theft.replica_of(zone).state, "zone", NODE, Assignment())

    theft.rebuild(fleet, region)

    assert not is_in_transit(theft.replica_of(zone).state, "zone", NODE, Assignment())


@pytest.mark.parametrize("case", ["unchanged", "rewritten", "moved", "moved first"])
def test_a_node_does_not_wait_for_revisions_that_a_thief_invented(fleet: Fleet, case: str) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    node = fleet.add_node("edge", zone)
    root.ctl("create policy global/app --config app:port=1 --max-unavailable 1 --soak-time 1s --yes")
    fleet.advance(seconds=20)
    invented = "999999-00000000"
    forged = Assignment(
        pins={"domains/global/policies/app": invented, "domains/global/policies/a": invented},
        required_revisions={"domains/global/policies/b": invented},
        revision_times_ms={invented: 2**62},
    )
    theft.commit(fleet, region, lambda p: p.write("zone", NODE, NODE_ASSIGNMENT, forged, principal=""))
    if case == "rewritten":
        theft.commit(fleet, zone, lambda p: write_assignment(p, "zone", NODE, read_assignment(p, "zone", NODE), ""))
    root.ctl("set policy global/app --config app:port=2 --yes")
    fleet.advance(seconds=20)
    assert delivered_config(node) == {"port": 1}

    if case != "moved first":
        theft.rebuild(fleet, region)
        fleet.advance(seconds=RECONNECT_TIME_S)
        assert delivered_config(node) == {"port": 2}
    if case.startswith("moved"):
        sibling = fleet.add_controller("sibling")
        root.ctl("set placement edge --domain sibling")
        fleet.advance(seconds=5)
        moved = Assignments(theft.replica_of(sibling).state, "sibling").read_node(NODE)
        assert moved.record.pins
        assert not moved.blocker


def test_a_node_cannot_take_an_unverifiable_revision_out_of_a_stolen_zone(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone, sibling = fleet.add_controller("zone", region), fleet.add_controller("sibling", region)
    zone.ctl("create node edge")
    root.ctl("create policy region/app --config app:port=1 --soak-time 1s --yes")
    fleet.advance(seconds=20)
    invented = "999999-00000000"
    forged = Assignment(pins={"domains/region/policies/app": invented}, revision_times_ms={invented: 2**62})
    theft.commit(fleet, zone, lambda p: p.write("zone", NODE, NODE_ASSIGNMENT, forged, principal=""))
    # The root is upstream of the policy, so it cannot tell a forged revision from one that is still on its way.
    fleet.partition(region)
    fleet.advance(seconds=60)

    assert f"revision {invented}" in root.ctl("set placement edge --domain sibling", code=4).err

    fleet.heal(region)
    theft.revoke(fleet, zone)
    root.ctl("set placement edge --domain sibling")
    fleet.advance(seconds=20)
    assert not Assignments(theft.replica_of(sibling).state, "sibling").read_node(NODE).blocker


@pytest.mark.parametrize("is_air_gapped", [False, True])
def test_a_full_stream_does_not_hold_back_other_streams(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, is_air_gapped: bool
) -> None:
    monkeypatch.setattr("federation.writes.receive.MAX_UNAPPLIED_BYTES", 1)
    root, zone = fleet.root, fleet.add_controller("zone")
    create_binding(zone)
    zone.ctl("create node edge")
    forge_context(fleet, zone, root)
    if is_air_gapped:
        fleet.partition(zone)

    def sync() -> None:
        if is_air_gapped:
            root.send_bundle(zone)
            fleet.advance(seconds=5)
            zone.send_bundle(root)
        fleet.advance(seconds=RECONNECT_TIME_S)

    for name in ("first", "second"):
        create_policy(zone, f"zone/{name}")
        zone.ctl(f"set desired-state edge --config app:{name}=1")
        sync()
        assert name in root.ctl("get node edge -o json").out
    assert not policy_versions(root, "zone")

    discard_batch(root)
    sync()

    assert sorted(policy_versions(root, "zone")) == ["first", "second"]


def test_a_zone_cannot_use_up_the_generations_of_its_replacement(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    with mock.patch("federation.writes.signing_blocked.is_in_lost_generation", return_value=False):
        theft.set_incarnation(fleet, zone, "f" * 16)
        create_policy(zone, "zone/by-the-thief")
        fleet.advance(seconds=RECONNECT_TIME_S)
        zone.stop()
    assert root.attention("STREAM_QUARANTINED")

    theft.rebuild(fleet, zone)

    create_policy(zone, "zone/rebuilt", durable_at="global")
    assert sorted(policy_versions(root, "zone")) == ["rebuilt"]


def test_a_region_cannot_alter_the_roots_artifact(fleet: Fleet) -> None:
    genuine, forged = "a" * 64, "b" * 64
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    since = theft.mark_time(fleet)
    fleet.partition(zone)
    root.ctl("create node filler")
    root.ctl(
        "create artifact global/gw --kind package --component gw --component-version 2", f"--digest=sha256:{genuine}"
    )
    fleet.advance(seconds=5)
    with theft.altering(region, genuine, forged):
        fleet.heal(zone)
        fleet.advance(seconds=RECONNECT_TIME_S)
        region.stop()

    theft.revoke(fleet, region, since)
    theft.rebuild(fleet, region)
    fleet.advance(seconds=2 * RECONNECT_TIME_S)

    assert_log_verifies(zone)
    assert genuine in zone.ctl("get artifact global/gw -o json").out


def test_a_key_change_ends_a_voided_revocation_at_an_air_gapped_site(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    backup, site_admin = root.back_up(), theft.copy_admin(fleet, root)

    def revoke(proposal: Proposal) -> None:
        record = decide_revocation(proposal.state, region.id, "region", "by the thief", is_deferred=False)
        proposal.write("region", f"controllers/{region.id}", STREAM_REVOKED, record, principal="")

    # The thief keeps the region connected, so that it forwards its own revocation.
    with mock.patch("federation.state.lockout._has_only_revoked_keys", return_value=False):
        theft.commit(fleet, root, revoke)
    fleet.partition(zone)
    theft.replace_root(fleet, backup)
    fleet.advance(seconds=2 * RECONNECT_TIME_S)
    bundle = region.export_bundle(zone)
    assert "change-key" in zone.ctl("bundle import", *bundle, user=site_admin, code=None).err

    root.confirm_membership()
    region.change_key()
    zone.ctl("bundle import", *region.export_bundle(zone), user=site_admin, code=None)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert not theft.replica_of(zone).state.validity.restrictions.revoked_incarnation(region.id)
