"""Rare histories in which the product is right, and which the simulation's checks and operator must understand."""

from functools import partial
from unittest import mock

import pytest

from federation.events.aspects import NODE_SPEC, POLICY
from federation.events.chain import extend_chain, sign_chain
from federation.events.codec import stream_to_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.rules.keys import KEY_UNKNOWN
from souverix.internal.v1 import event_pb2
from souverix.v1 import node_pb2, policy_pb2
from tests.simulation import invariants
from tests.simulation.attention import PRINCIPAL, grant_key
from tests.simulation.disasters.administrator import Administrator
from tests.simulation.disasters.checks import Checks
from tests.simulation.disasters.fleet import DisasterFleet
from tests.simulation.fleet import leader_of
from tests.simulation.keys import signer_of
from tests.simulation.losses import is_reported, list_reports
from tests.simulation.name_collisions import NODE
from tests.simulation.recovery_scenario import RecoveryScenario
from tests.simulation.retention import Retention
from tests.simulation.world import InvariantViolated, World


def test_an_operator_discards_a_forgery_that_waits_for_an_unknown_key() -> None:
    scenario = RecoveryScenario()
    region, zone = scenario.region, scenario.zone
    key, state = Key(zone.domain, "policies/p", POLICY), leader_of(region).state
    stream = StreamId(zone.domain, leader_of(zone).identity.origin, Lane.CONTROL)
    forged = policy_pb2.PolicySpec(version="forged")
    event = event_pb2.Event(hlc=1, subject=key.subject, principal="user:mallory", policy=forged).SerializeToString()
    sequence, chain_hash = state.received(stream) + 1, extend_chain(state.chain_hash(stream), [event])
    batch = event_pb2.EventBatch(
        stream=stream_to_message(stream),
        first_sequence=sequence,
        events=[event],
        signature=sign_chain(signer_of("mallory"), stream, sequence, chain_hash),
    )
    scenario.fleet.history.forged.add(stream)
    scenario.fleet.history.unverifiable_forgeries.add(event)
    scenario.submit(region, lambda p: p.receive(zone.name, batch))
    assert leader_of(region).state.streams[stream].waiting_reason == KEY_UNKNOWN

    scenario.recover()

    for controller in scenario.fleet.controllers:
        assert not leader_of(controller).state.blocked
        assert not leader_of(controller).state.siblings(key)


def test_a_replay_need_not_find_a_past_conflict_whose_value_was_pruned() -> None:
    scenario = RecoveryScenario()
    fleet, region, zone = scenario.fleet, scenario.region, scenario.zone
    scenario.disconnect(zone)
    spec = node_pb2.NodeSpec(display_name="by the region")
    scenario.submit(region, lambda p: p.write(zone.domain, NODE, NODE_SPEC, spec, principal=PRINCIPAL))
    for name in ("pruned", "by the zone"):
        scenario.rename_node(zone, name)
    scenario.reconnect(zone)
    # Only the region has seen its value next to the zone's first, so the zone never records that conflict.
    state = leader_of(region).state
    assert state.conflicts.unrecorded
    Retention(fleet).shorten(region, state, 0, state.next_offset, lambda *_: True)
    scenario.recover()

    with mock.patch.object(fleet.world.rng, "choice", return_value=region):  # The controller whose log is replayed.
        invariants.check(fleet)

    assert scenario.list_names(region, zone.domain) == {"by the region", "by the zone"}


def test_a_zone_drops_and_reports_a_decision_whose_key_was_retired_during_an_undetected_rollback() -> None:
    world = World(0)
    with mock.patch.object(world, "between", max):  # The victim is a region.
        fleet = DisasterFleet(world)
    root, region, zone = fleet.root, fleet.victim, fleet.zones[0]
    for controller in fleet.controllers:
        controller.first_master = controller.name
    administrator = Administrator(fleet)
    checks = Checks(fleet, administrator)
    fleet.start()
    fleet.healed = True  # Sessions stay open.
    fleet.settle()
    backup = fleet.backups.take(region)
    fleet.disconnect(root)
    administrator.revoke_certificate(zone)
    fleet.settle()
    checks.check_at_rest()
    [decision] = administrator.withdrawals
    assert zone in decision.witnesses

    for peer in fleet.zones:
        fleet.disconnect(peer)
    fleet.backups.restore(region, backup)
    decision.predates_restore, checks.restored_incarnation = True, backup.incarnation
    fleet.reconnect(root)
    leader_of(root).submit(partial(grant_key, child=region), lambda *_: None)
    fleet.settle()
    for peer in fleet.zones:
        fleet.reconnect(peer)
    fleet.settle()

    checks.check_at_rest()
    assert not decision.is_effective(leader_of(region).state)
    assert is_reported(list_reports(fleet), zone.domain, decision.write)
    with (
        mock.patch("tests.simulation.disasters.checks.is_reported", return_value=False),
        pytest.raises(InvariantViolated, match="no report"),
    ):
        checks.take_lost_decisions()

    assert checks.take_lost_decisions() == [decision]
    administrator.repeat(decision)
    fleet.settle()
    [repeated] = administrator.withdrawals
    assert all(repeated.is_effective(leader_of(controller).state) for controller in (root, region, zone))
