"""A rollback or revocation removes an authority transfer, but not the events that were written in its term."""

from functools import partial

import pytest

from federation.events.aspects import ACTUAL_STATE, STREAM_REVOKED
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import build_revocation, last_valid_position, streams_in_subtree
from federation.writes.transfers import authority_key, plan_transfer
from souverix.v1 import node_pb2
from tests.simulation.attention import PRINCIPAL, grant_key, retire
from tests.simulation.fleet import Controller, leader_of
from tests.simulation.history import VOID_SINCE
from tests.simulation.name_collisions import NODE
from tests.simulation.recovery_scenario import RecoveryScenario


def transfer(scenario: RecoveryScenario, at: Controller, domain: str) -> None:
    """Makes `at` the master-of-record of `domain`, which starts a new term."""

    def decide(proposal: Proposal) -> None:
        record = plan_transfer(proposal.state, at.name, domain, at.name, force=True, reason="test")
        proposal.write(*authority_key(domain), record, principal=PRINCIPAL)

    scenario.submit(at, decide)


def list_terms(scenario: RecoveryScenario, domain: str) -> set[int]:
    return {leader_of(controller).state.authority.records[domain].term for controller in scenario.fleet.controllers}


def list_waiting_reasons(at: Controller) -> set[str]:
    state = leader_of(at).state
    return {state.streams[stream].waiting_reason for stream in state.blocked}


def test_a_write_outlasts_a_transfer_that_a_rollback_has_lost() -> None:
    scenario = RecoveryScenario()
    root, region, _ = scenario.fleet.controllers
    key, report = Key(region.domain, NODE, ACTUAL_STATE), node_pb2.ActualState(reported_version="in the lost term")
    scenario.back_up(root)
    scenario.disconnect(region)
    transfer(scenario, root, region.domain)
    scenario.submit(root, lambda p: p.write(*key, report, principal="node:n1"))
    # The report is in another lane, so it can arrive without the transfer.
    [batch] = root.log.commits[-1].batches
    scenario.submit(region, lambda p: p.receive(root.name, batch))
    scenario.roll_back(root)

    scenario.recover()

    assert list_terms(scenario, region.domain) == {1}
    assert key.read(leader_of(root).state) == report


def test_a_write_outlasts_a_voided_transfer() -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    scenario.disconnect(region)
    transfer(scenario, region, zone.domain)
    scenario.rename_node(zone, "in the voided term")
    scenario.replace(root, region)

    scenario.recover()

    assert list_terms(scenario, zone.domain) == {1}
    assert scenario.list_names(root, zone.domain) == {"in the voided term"}


@pytest.mark.parametrize("air_gapped", [(), (2,)])
def test_a_zone_returns_a_transfer_that_both_its_ancestors_have_lost(air_gapped: tuple[int, ...]) -> None:
    scenario = RecoveryScenario(*air_gapped)
    root, region, _ = scenario.fleet.controllers
    scenario.back_up(root, region)
    transfer(scenario, root, region.domain)
    scenario.rename_node(region, "in the lost term")
    scenario.roll_back(root, region)

    scenario.recover()

    assert list_terms(scenario, region.domain) == {2}
    assert scenario.list_names(root, region.domain) == {"in the lost term"}


def grant_key_in_voided_term() -> RecoveryScenario:
    """The region transfers the zone, the root grants the zone a key, and the root voids the transfer."""
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    state = leader_of(root).state
    streams = streams_in_subtree(state, region.name, region.domain)
    positions = {stream: last_valid_position(state.streams[stream]) for stream in streams}
    transfer(scenario, region, zone.domain)
    scenario.submit(root, partial(grant_key, child=zone))

    def replace_region(proposal: Proposal) -> None:
        record = build_revocation(proposal.state, region.name, region.domain, positions, VOID_SINCE)
        record.voids_writes = True
        proposal.write(region.domain, f"controllers/{region.name}", STREAM_REVOKED, record, principal=PRINCIPAL)
        grant_key(proposal, region, is_replacement=True)

    leader_of(root).submit(replace_region, lambda *_: None)  # A rebuild can interrupt the reply.
    scenario.wait()
    assert "TERM_UNKNOWN" in list_waiting_reasons(region)
    return scenario


def test_an_operator_repeats_a_voided_transfer_for_which_a_key_grant_waits() -> None:
    scenario = grant_key_in_voided_term()

    scenario.recover()

    assert list_terms(scenario, scenario.zone.domain) == {2}


def test_a_key_grant_stops_waiting_for_a_voided_transfer_when_its_domain_is_retired() -> None:
    scenario = grant_key_in_voided_term()

    scenario.submit(scenario.region, partial(retire, domain=scenario.zone.domain))

    assert "TERM_UNKNOWN" not in list_waiting_reasons(scenario.region)
    scenario.recover()
