"""A value that pruning or a thief has removed from one copy of a revoked stream, which all hashes still match."""

from functools import partial

import pytest

from federation.events.aspects import NODE_SPEC
from federation.events.codec import stream_from_message
from federation.events.identifiers import Key, StreamId
from federation.writes.proposal import Proposal
from tests.simulation.attention import rebuild
from tests.simulation.fleet import Controller, leader_of
from tests.simulation.losses import is_reported, list_reports
from tests.simulation.name_collisions import NODE
from tests.simulation.recovery_scenario import RecoveryScenario
from tests.simulation.retention import Retention


def prune(at: Controller) -> None:
    state = leader_of(at).state
    Retention(at.fleet).shorten(at, state, 0, state.next_offset, lambda *_: True)


def deliver_all_but_last_event(scenario: RecoveryScenario, sender: Controller, receiver: Controller) -> None:
    """Acts as a link that fails between the sender's pruned events and the event that has superseded them."""
    stream = StreamId(sender.domain, leader_of(sender).identity.origin, NODE_SPEC.lane)
    batches = [batch for commit in sender.log.commits for batch in commit.batches]
    for batch in [batch for batch in batches if stream_from_message(batch.stream) == stream][:-1]:
        scenario.submit(receiver, partial(Proposal.receive, peer=sender.name, batch=batch))


def list_reported_names(scenario: RecoveryScenario, domain: str) -> set[str]:
    """Returns the node's names that are reported as dropped or void."""
    reports, writes = list_reports(scenario.fleet), scenario.fleet.history.by_key[Key(domain, NODE, NODE_SPEC)]
    return {write.body().display_name for write in writes if is_reported(reports, domain, write)}


@pytest.mark.parametrize("air_gapped", [(), (2,)])
@pytest.mark.parametrize("has_successor", [False, True])
def test_a_zone_gets_back_the_value_that_its_revoked_region_had_pruned(
    air_gapped: tuple[int, ...], has_successor: bool
) -> None:
    scenario = RecoveryScenario(*air_gapped)
    root, region, zone = scenario.fleet.controllers
    scenario.disconnect(zone)
    scenario.rename_node(region, "valid")
    scenario.disconnect(region)
    scenario.rename_node(region, "void")
    prune(region)
    if has_successor:
        scenario.reconnect(zone)
    scenario.revoke(root, region)
    scenario.reconnect(region)
    scenario.reconnect(zone)
    assert not scenario.list_names(zone, region.domain)

    scenario.recover()

    for controller in scenario.fleet.controllers:
        assert scenario.list_names(controller, region.domain) == {"valid"}
    assert list_reported_names(scenario, region.domain) <= {"void"}


def test_a_value_that_only_a_zone_has_left_is_dropped_and_reported() -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    scenario.disconnect(region)
    for name in ("older", "only at the zone", "void"):
        scenario.rename_node(region, name)
    prune(region)
    deliver_all_but_last_event(scenario, region, root)
    scenario.revoke(root, region)
    scenario.submit(root, partial(rebuild, child=region))
    scenario.reconnect(region)
    assert scenario.list_names(zone, region.domain) == {"only at the zone"}

    scenario.recover()

    assert not scenario.list_names(zone, region.domain)
    assert "only at the zone" in list_reported_names(scenario, region.domain)
    assert scenario.fleet.history.figures.state_repairs == 2, "one repair at each level removes all of the values"


def test_a_restored_region_gets_back_a_value_that_its_revoked_zone_had_pruned() -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    scenario.back_up(region)
    scenario.rename_node(zone, "valid")
    scenario.disconnect(zone)
    scenario.rename_node(zone, "void")
    prune(zone)
    scenario.revoke(region, zone)
    scenario.disconnect(region)
    scenario.roll_back(region)
    deliver_all_but_last_event(scenario, zone, region)
    scenario.submit(root, partial(rebuild, child=zone))
    scenario.reconnect(region)
    assert not scenario.list_names(region, zone.domain)

    scenario.recover()

    for controller in scenario.fleet.controllers:
        assert scenario.list_names(controller, zone.domain) == {"valid"}
