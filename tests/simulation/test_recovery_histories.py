"""Histories that random fleets have found, each reduced to the faults that matter."""

from functools import partial
from unittest import mock

import pytest

from controller.features.attention.probes.grants import probe_signing_key
from controller.fleet.state_view import find_node_placement
from federation.events.aspects import AUTHORITY, EXISTENCE, KEY_GRANT, NODE_SPEC, PLACEMENT, POLICY, STREAM_REVOKED
from federation.events.identifiers import Key
from federation.rules.restrictions import StreamLimit
from federation.state.name_collisions import collision_key, is_declined
from federation.state.recovery import RecoveryStatus
from federation.state.retirement import retirement_key
from federation.writes.placement import move_node
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import decide_revocation
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, node_pb2, policy_pb2
from tests.simulation.attention import PRINCIPAL, grant_key
from tests.simulation.duties import write_declaration
from tests.simulation.fleet import leader_of
from tests.simulation.losses import list_reports
from tests.simulation.moving import SiteMove
from tests.simulation.name_collisions import NODE
from tests.simulation.recovery_scenario import RecoveryScenario
from tests.simulation.retention import Retention
from tests.simulation.world import InvariantViolated


@pytest.mark.parametrize("air_gapped", [(), (1, 2)])
def test_a_key_change_keeps_lost_events_that_only_the_root_has(air_gapped: tuple[int, ...]) -> None:
    scenario = RecoveryScenario(*air_gapped)
    region, zone = scenario.region, scenario.zone
    scenario.back_up(region, zone)
    scenario.rename_node(zone, "lost")
    scenario.declare(zone, "rack", zone.domain)
    scenario.disconnect(region)
    scenario.roll_back(region, zone)
    scenario.submit(region, partial(grant_key, child=zone))

    scenario.recover()

    for controller in scenario.fleet.controllers:
        assert scenario.list_names(controller, zone.domain) == {"lost"}
        assert "rack" in leader_of(controller).state.authority.records


@pytest.mark.parametrize("air_gapped", [(), (1, 2)])
def test_a_key_change_keeps_lost_events_that_only_a_child_has(air_gapped: tuple[int, ...]) -> None:
    scenario = RecoveryScenario(*air_gapped)
    region, backups = scenario.region, scenario.fleet.backups
    backup = backups.take(region)
    scenario.disconnect(region)
    scenario.rename_node(region, "lost")
    scenario.disconnect(scenario.zone)
    backups.restore(region, backup, is_announced=True)
    scenario.reconnect(region)
    scenario.submit(scenario.root, partial(grant_key, child=region))
    keys = leader_of(scenario.root).state.keys
    assert keys.is_retired(region.name, region.domain, region.signers[0].key_id)

    scenario.recover()

    assert scenario.list_names(scenario.root, region.domain) == {"lost"}


def test_an_air_gapped_zone_learns_of_a_key_change_that_it_has_lost() -> None:
    scenario = RecoveryScenario(2)
    zone = scenario.zone
    scenario.back_up(zone)
    scenario.submit(scenario.region, partial(grant_key, child=zone))
    scenario.recover()
    scenario.roll_back(zone)
    scenario.rename_node(zone, "restored")

    scenario.recover()

    assert scenario.list_names(scenario.root, zone.domain) == {"restored"}


def test_a_domain_that_a_key_change_has_missed_is_reported_if_its_id_is_reused() -> None:
    scenario = RecoveryScenario()
    region, zone = scenario.region, scenario.zone
    scenario.back_up(region, zone)
    scenario.declare(zone, "rack", zone.domain)
    scenario.disconnect(region)
    scenario.roll_back(region, zone)
    scenario.declare(region, "rack", region.domain)
    scenario.submit(region, partial(grant_key, child=zone))

    scenario.recover()

    assert any(report.domain == "rack" and report.count for report in list_reports(scenario.fleet))


@pytest.mark.parametrize("cause", ["revocation", "collision"])
def test_an_unreachable_catch_up_target_is_replaced(cause: str) -> None:
    scenario = RecoveryScenario()
    region, backups = scenario.region, scenario.fleet.backups
    backup = backups.take(region)
    scenario.declare(scenario.zone, "rack", scenario.zone.domain)
    scenario.disconnect(region, scenario.zone)
    backups.restore(region, backup, is_announced=True)
    scenario.wait()
    if cause == "revocation":
        scenario.replace(region, scenario.zone, voids_all=True)
    else:
        scenario.declare(region, "rack", region.domain)
    leader, parent = leader_of(region), leader_of(scenario.root)
    # The root answers the restore record before it has received the later events.
    for commit in leader.commits(backup.end, 1):
        for batch in commit.batches:
            parent.submit(partial(Proposal.receive, peer=region.name, batch=batch), lambda *_: None)
    scenario.wait()

    scenario.reconnect(region)

    assert not RecoveryStatus(leader_of(region).state, leader_of(region).identity).is_recovery_mode


def test_an_air_gapped_parent_returns_a_fork_that_its_child_has_since_dropped() -> None:
    scenario = RecoveryScenario(1)
    region = scenario.region
    scenario.back_up(region)
    scenario.disconnect(region)
    scenario.rename_node(region, "first")
    scenario.rename_node(region, "at the zone")
    scenario.disconnect(scenario.zone)
    scenario.roll_back(region)
    scenario.rename_node(region, "at the root")
    scenario.reconnect(region)
    scenario.recover()

    assert scenario.list_names(scenario.root, region.domain) == {"at the zone", "at the root"}


def test_a_fork_of_a_revoked_stream_is_not_signed_again_with_the_new_key() -> None:
    scenario = RecoveryScenario()
    region, zone = scenario.region, scenario.zone
    scenario.back_up(zone)
    scenario.rename_node(zone, "valid")
    scenario.disconnect(zone)
    scenario.roll_back(zone)
    scenario.replace(region, zone)
    scenario.rename_node(zone, "void")
    scenario.recover()

    assert scenario.list_names(scenario.root, zone.domain) == {"valid"}


def test_a_deletion_conflicts_with_an_update_that_its_writer_has_forgotten() -> None:
    scenario = RecoveryScenario()
    zone = scenario.zone
    key = Key(zone.domain, NODE, EXISTENCE)
    scenario.back_up(zone)
    scenario.rename_node(zone, "forgotten")
    scenario.disconnect(zone)
    scenario.roll_back(zone)
    scenario.submit(zone, lambda p: p.write(*key, records_pb2.Existence(), principal=PRINCIPAL))
    scenario.recover()

    values = leader_of(scenario.root).state.siblings(key)
    assert {write.body().exists for write in values} == {False, True}


def test_an_empty_log_does_not_sign_in_a_generation_whose_key_it_has_lost() -> None:
    scenario = RecoveryScenario()
    zone = scenario.zone
    scenario.replace(scenario.region, zone)
    scenario.rename_node(zone, "with the new key")
    incarnation = leader_of(zone).identity.incarnation
    scenario.disconnect(zone)
    scenario.roll_back(zone)
    leader_of(zone).forgot(incarnation)  # The parent's handshake does this, before any event arrives.
    scenario.wait()

    assert leader_of(zone).proposal().signing_blocked
    scenario.recover()


def test_a_domain_can_be_declared_again_behind_writes_that_wait_for_it() -> None:
    scenario = RecoveryScenario()
    root, zone = scenario.root, scenario.zone
    key = Key(zone.domain, "policies/base", POLICY)
    zone.joins_at_start = False
    scenario.submit(root, lambda p: p.write(*key, policy_pb2.PolicySpec(), principal=PRINCIPAL))
    scenario.replace(root, scenario.region, voids_all=True)
    assert not leader_of(scenario.region).state.siblings(key)

    scenario.submit(root, partial(write_declaration, child=zone))
    scenario.recover()

    assert leader_of(scenario.region).state.siblings(key)


def test_writes_that_wait_for_a_grant_in_a_retired_domain_are_reported() -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    scenario.disconnect(region)
    scenario.replace(region, zone)
    scenario.rename_node(zone, "with a key that the root never learns of")
    [batch] = leader_of(zone).commits(len(zone.log.commits) - 1, 1)[0].batches
    scenario.submit(root, lambda p: p.receive(region.name, batch))
    assert leader_of(root).state.blocked

    retirement = authority_pb2.Retirement(domain=region.domain, reason="closed")
    scenario.submit(root, lambda p: p.write(*retirement_key(region.domain), retirement, principal=PRINCIPAL))

    assert NODE in {event.subject for report in list_reports(scenario.fleet) for event in report.events}


def test_a_node_returns_if_a_rollback_loses_the_domain_that_it_was_moved_to() -> None:
    scenario = RecoveryScenario()
    root, home = scenario.root, scenario.region.domain
    first = records_pb2.Placement(domain=home, epoch=1)
    scenario.submit(root, lambda p: p.write(home, NODE, PLACEMENT, first, principal=PRINCIPAL))
    scenario.back_up(root)
    scenario.declare(root, "lab", root.domain)
    scenario.submit(root, lambda p: move_node(p, NODE, home, "lab", principal=PRINCIPAL))
    scenario.roll_back(root)
    scenario.recover()

    placement = find_node_placement(leader_of(scenario.region).state, NODE)
    assert placement is not None
    assert (placement.domain, placement.epoch) == (home, 1)


def test_concurrent_values_of_a_moved_node_stay_concurrent_when_they_are_reappended() -> None:
    scenario = RecoveryScenario()
    region, zone = scenario.region, scenario.zone
    first = records_pb2.Placement(domain=zone.domain, epoch=1)
    scenario.submit(zone, lambda p: p.write(zone.domain, NODE, PLACEMENT, first, principal=PRINCIPAL))
    scenario.disconnect(zone)
    scenario.rename_node(zone, "by the zone")
    spec = node_pb2.NodeSpec(display_name="by the region")
    scenario.submit(region, lambda p: p.write(zone.domain, NODE, NODE_SPEC, spec, principal=PRINCIPAL))
    scenario.reconnect(zone)
    scenario.back_up(region)
    scenario.submit(region, lambda p: p.write(region.domain, "nodes/n2", NODE_SPEC, spec, principal=PRINCIPAL))
    scenario.disconnect(region, zone)
    scenario.roll_back(region)
    # The last move's copies supersede those of the first, but not each other.
    for old, new in ((zone, region), (region, zone), (zone, region)):
        move = partial(move_node, subject=NODE, old_domain=old.domain, new_domain=new.domain, principal=PRINCIPAL)
        scenario.submit(region, move)
    scenario.recover()

    assert scenario.list_names(scenario.root, region.domain) == {"by the zone", "by the region"}


@pytest.mark.parametrize("dropped_count", [1, 3])
def test_a_pruned_value_returns_when_a_fork_repair_drops_its_successors(dropped_count: int) -> None:
    scenario = RecoveryScenario()
    region, zone = scenario.region, scenario.zone
    scenario.rename_node(zone, "pruned")
    scenario.back_up(region, zone)
    other_key, spec = Key(zone.domain, "nodes/n2", NODE_SPEC), node_pb2.NodeSpec()
    scenario.submit(zone, lambda p: p.write(*other_key, spec, principal=PRINCIPAL))
    scenario.disconnect(region)
    scenario.roll_back(region, zone)
    for _ in range(dropped_count):
        scenario.rename_node(zone, "dropped")
    state = leader_of(region).state
    Retention(scenario.fleet).shorten(region, state, 0, state.next_offset, lambda *_: True)
    scenario.disconnect(zone)
    scenario.roll_back(zone)
    scenario.reconnect(region)
    assert not scenario.list_names(region, zone.domain)
    scenario.recover()

    for controller in scenario.fleet.controllers:
        assert scenario.list_names(controller, zone.domain) == {"pruned"}


def test_a_domain_that_was_declared_with_a_voided_key_is_void_for_its_writer_too() -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    scenario.disconnect(region)
    scenario.replace(region, zone)
    scenario.declare(zone, "lab", zone.domain)
    scenario.replace(root, region)
    scenario.recover()

    assert leader_of(zone).state.authority.get_record("lab") is None
    assert "lab" in {report.domain for report in list_reports(scenario.fleet)}


def test_a_site_whose_move_is_lost_everywhere_is_rebuilt_only_if_it_asks() -> None:
    scenario = RecoveryScenario()
    fleet = scenario.fleet
    scenario.back_up(scenario.root, scenario.region)
    with (
        mock.patch("tests.simulation.moving.CANCELLED", 0),
        mock.patch.object(fleet, "may_connect", lambda child: not child.predecessor),
    ):
        fleet.moving = SiteMove(fleet, scenario.zone, scenario.root)
        fleet.moving.plan(1_000)
        scenario.wait()
        scenario.wait()
        assert scenario.zone.has_left
        scenario.roll_back(scenario.root, scenario.region)

    advice = "controller.features.attention.probes.grants.format_rebuild_advice"
    with mock.patch(advice, return_value=""), pytest.raises(InvariantViolated, match="no attention item"):
        scenario.recover()
    scenario.recover()

    assert scenario.zone.is_linked


def test_a_bundle_reveals_a_rollback_that_has_lost_only_a_new_domain() -> None:
    scenario = RecoveryScenario(1)
    root = scenario.root
    scenario.back_up(root)
    scenario.declare(root, "lab", scenario.region.domain)
    scenario.roll_back(root)
    scenario.recover()

    assert "lab" in leader_of(root).state.authority.records


def test_an_air_gapped_zone_returns_the_revocation_for_which_it_rejects_its_parent() -> None:
    scenario = RecoveryScenario(2)
    root, region = scenario.root, scenario.region
    scenario.back_up(root, region)
    scenario.replace(root, region)
    scenario.roll_back(root, region)
    scenario.recover()

    assert leader_of(root).state.validity.restrictions.revoked_incarnation(region.name)


def test_a_void_stream_stays_void_when_its_domain_id_is_reused_elsewhere() -> None:
    scenario = RecoveryScenario()
    region, zone = scenario.region, scenario.zone
    scenario.declare(zone, "lab", zone.domain)
    streams = [stream for stream in leader_of(zone).state.streams if stream.domain == "lab"]
    scenario.replace(region, zone, voids_all=True)
    scenario.declare(region, "lab", region.domain)

    for controller in (scenario.root, region):
        state = leader_of(controller).state
        assert state.authority.records["lab"].parent == region.domain
        assert {state.limit(stream) for stream in streams} == {StreamLimit(0, b"")}
    scenario.recover()


def test_an_air_gapped_zone_with_a_void_fork_learns_of_the_revocation() -> None:
    scenario = RecoveryScenario(2)
    root, region, zone = scenario.fleet.controllers
    scenario.back_up(region)
    scenario.disconnect(region)
    scenario.rename_node(region, "void")
    assert scenario.list_names(zone, region.domain) == {"void"}
    scenario.disconnect(zone)
    scenario.roll_back(region)
    scenario.rename_node(region, "valid")
    scenario.reconnect(region)
    scenario.replace(root, region)
    scenario.recover()

    assert scenario.list_names(zone, region.domain) == {"valid"}


def test_a_zone_does_not_return_what_a_thief_has_signed_in_the_root_domain() -> None:
    scenario = RecoveryScenario()
    key = Key(scenario.root.domain, "policies/p", POLICY)
    scenario.forge(scenario.region, scenario.zone, key, policy_pb2.PolicySpec(version="forged"))

    assert leader_of(scenario.zone).state.blocked
    assert not leader_of(scenario.region).state.siblings(key)
    assert scenario.zone.is_in_sync


def test_a_stolen_region_cannot_disconnect_its_zone_with_an_id_collision() -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    grant = records_pb2.KeyGrant(controller=root.name, domain=zone.domain)
    scenario.forge(region, root, Key(zone.domain, f"controllers/{root.name}", KEY_GRANT), grant)
    scenario.replace(root, region)
    scenario.rename_node(zone, "after the theft")

    assert scenario.list_names(root, zone.domain) == {"after the theft"}


def test_a_zone_recovers_its_declaration_from_a_stream_that_a_thief_has_forked() -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    key, genuine = Key(zone.domain, "policies/p", POLICY), policy_pb2.PolicySpec(version="genuine")
    scenario.disconnect(zone)
    scenario.forge(region, zone, key, policy_pb2.PolicySpec(version="forged"))
    scenario.submit(region, lambda p: p.write(*key, genuine, principal=PRINCIPAL))
    scenario.replace(root, region)
    scenario.recover()

    assert key.read(leader_of(zone).state) == genuine


def test_a_domain_that_was_declared_with_a_voided_planned_key_can_be_created_again() -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    scenario.submit(region, partial(grant_key, child=zone))
    scenario.declare(zone, "lab", zone.domain)
    scenario.replace(root, region, voids_all=True)
    scenario.recover()
    assert leader_of(zone).state.authority.get_record("lab") is None

    scenario.declare(zone, "lab", zone.domain)
    scenario.recover()

    assert EXISTENCE.read(leader_of(root).state, "lab", "domains/lab")


@pytest.mark.parametrize("air_gapped", [(), (1, 2)])
@pytest.mark.parametrize("claim", ["parent", "parent at the zone", "controller", "record"])
def test_an_invented_id_collision_ends_with_the_replacement(claim: str, air_gapped: tuple[int, ...]) -> None:
    scenario = RecoveryScenario(*air_gapped)
    root, region, zone = scenario.fleet.controllers
    scenario.declare(zone, "rack", zone.domain)
    victim, link = (root, region) if claim in ("parent", "controller") else (zone, zone)
    if claim == "controller":
        grant = records_pb2.KeyGrant(controller=root.name, domain="rack")
        scenario.forge(region, victim, Key("rack", f"controllers/{root.name}", KEY_GRANT), grant)
    elif claim == "record":
        scenario.disconnect(zone)
        collision = records_pb2.NameCollision(given_up=True)
        scenario.forge(region, victim, collision_key(zone.domain, "domains/rack"), collision)
    else:
        record = authority_pb2.AuthorityRecord(domain="rack", parent=region.domain)
        scenario.forge(region, victim, Key("rack", "domains/rack", AUTHORITY), record)
    assert is_declined(leader_of(victim).state, link.domain, "rack")
    spec = node_pb2.NodeSpec(display_name="during the theft")
    scenario.submit(zone, lambda p: p.write("rack", NODE, NODE_SPEC, spec, principal=PRINCIPAL))

    scenario.replace(root, region)
    scenario.reconnect(zone)
    scenario.wait()

    assert scenario.list_names(root, "rack") == {"during the theft"}


@pytest.mark.parametrize("air_gapped", [(), (1,)])
def test_a_genuine_id_collision_outlasts_a_replacement(air_gapped: tuple[int, ...]) -> None:
    scenario = RecoveryScenario(*air_gapped)
    root, region, zone = scenario.fleet.controllers
    scenario.disconnect(region)
    scenario.declare(zone, "rack", zone.domain)
    scenario.declare(root, "rack", region.domain)
    scenario.reconnect(region)
    spec = node_pb2.NodeSpec(display_name="of the root")
    scenario.submit(root, lambda p: p.write("rack", NODE, NODE_SPEC, spec, principal=PRINCIPAL))

    scenario.replace(root, region)
    scenario.recover()

    assert is_declined(leader_of(root).state, region.domain, "rack")
    assert not scenario.list_names(region, "rack")


@pytest.mark.parametrize("is_revoked_by_root", [True, False])
def test_a_revocation_keeps_writes_in_a_duplicate_domain_only_if_its_author_has_them(is_revoked_by_root: bool) -> None:
    story = RecoveryScenario()
    root, region, zone = story.fleet.controllers
    story.disconnect(region)
    story.declare(zone, "rack", zone.domain)
    story.declare(root, "rack", root.domain)
    story.reconnect(region)
    spec = node_pb2.NodeSpec(display_name="of the zone")
    story.submit(zone, lambda p: p.write("rack", NODE, NODE_SPEC, spec, principal=PRINCIPAL))

    story.replace(root if is_revoked_by_root else region, zone)

    assert story.list_names(region, "rack") == (set() if is_revoked_by_root else {"of the zone"})


@pytest.mark.parametrize("air_gapped", [(), (2,)])
def test_a_childs_pruned_history_arrives_after_the_recovery(air_gapped: tuple[int, ...]) -> None:
    scenario = RecoveryScenario(*air_gapped)
    region, zone, backups = scenario.region, scenario.zone, scenario.fleet.backups
    scenario.disconnect(region, zone)
    for name in ("pruned", "kept"):
        scenario.rename_node(zone, name)
    state = leader_of(zone).state
    Retention(scenario.fleet).shorten(zone, state, 0, state.next_offset, lambda *_: True)
    backups.restore(region, backups.take(region), is_announced=True)
    scenario.reconnect(zone)
    assert not scenario.list_names(region, zone.domain)

    scenario.reconnect(region)

    assert scenario.list_names(scenario.root, zone.domain) == {"kept"}
    scenario.recover()


@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_key_grant_behind_a_lost_transfer_needs_the_transfer_and_no_further_key(is_revoked: bool) -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers

    def revoke(proposal: Proposal) -> None:
        name, domain = zone.name, zone.domain
        record = decide_revocation(proposal.state, name, domain, "stolen", is_deferred=False)
        proposal.write(domain, f"controllers/{name}", STREAM_REVOKED, record, principal=PRINCIPAL)

    def grant_in_lost_term(proposal: Proposal) -> None:
        with mock.patch.object(proposal.state.authority, "get_term", return_value=(1, 2, 1)):
            grant_key(proposal, zone)

    if is_revoked:
        scenario.submit(region, revoke)
    scenario.submit(region, grant_in_lost_term)
    replica = mock.Mock(state=leader_of(zone).state, signing_blocked="KEY_UNKNOWN")
    [item] = probe_signing_key.run(mock.Mock(replica=replica, domain=zone.domain, now_ms=0))
    assert item is not None
    assert f"transfer-authority {region.domain}" in item.next_step

    scenario.recover()

    assert leader_of(root).state.keys.count_keys(zone.name) == 2
    assert not leader_of(zone).proposal().signing_blocked
