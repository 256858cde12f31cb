"""One disaster is repaired by its procedure. Overlapping disasters are reported, and a rebuild ends them."""

from copy import deepcopy
from functools import partial

import pytest

from controller.features.attention.probes.streams import check_streams
from controller.fleet.attention.rules import AttentionLimits
from federation.events.aspects import NODE_SPEC, POLICY, STREAM_REVOKED
from federation.events.chain import PRUNED_EVENT
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import decide_revocation
from souverix.internal.v1 import event_pb2
from souverix.v1 import node_pb2, policy_pb2
from tests.simulation.attention import LATER_MS, PRINCIPAL, grant_key, rebuild, retire
from tests.simulation.digests import compare_states
from tests.simulation.fleet import Controller, leader_of
from tests.simulation.losses import is_reported, list_reports
from tests.simulation.name_collisions import NODE
from tests.simulation.recovery_scenario import RecoveryScenario
from tests.simulation.retention import Retention


def write_node(scenario: RecoveryScenario, at: Controller, domain: str, name: str) -> None:
    spec = node_pb2.NodeSpec(display_name=name)
    scenario.submit(at, lambda p: p.write(domain, NODE, NODE_SPEC, spec, principal=PRINCIPAL))


def is_node_reported(scenario: RecoveryScenario, domain: str) -> bool:
    [write] = scenario.fleet.history.by_key[Key(domain, NODE, NODE_SPEC)]
    return is_reported(list_reports(scenario.fleet), domain, write)


def list_batches(at: Controller, domain: str) -> list[event_pb2.EventBatch]:
    return [deepcopy(batch) for commit in at.log.commits for batch in commit.batches if batch.stream.domain == domain]


def list_mismatched_domains(parent: Controller, child: Controller) -> set[str]:
    _, verdicts = compare_states(leader_of(parent).state, parent.domain, leader_of(child).state, child.domain)
    return {section.domain for section in verdicts.mismatches}


@pytest.mark.parametrize("is_declared_at_root", [True, False])
def test_writes_in_a_voided_domain_are_reported_instead_of_awaited(is_declared_at_root: bool) -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    revocation = decide_revocation(leader_of(root).state, region.name, region.domain, "stolen", is_deferred=False)
    if not is_declared_at_root:
        scenario.disconnect(region)
    scenario.declare(region, "rack", zone.domain)
    write_node(scenario, zone, "rack", "waits for its domain")
    key = Key(region.domain, f"controllers/{region.name}", STREAM_REVOKED)
    leader_of(root).submit(lambda p: p.write(*key, revocation, principal=PRINCIPAL), lambda *_: None)
    scenario.wait()
    for batch in [] if is_declared_at_root else list_batches(region, "rack"):
        scenario.submit(root, partial(Proposal.receive, peer=region.name, batch=batch))

    scenario.recover()

    assert is_node_reported(scenario, "rack")
    for controller in scenario.fleet.controllers:
        assert not list(check_streams(leader_of(controller).state, controller.domain, AttentionLimits(), LATER_MS))


def test_writes_that_an_id_collision_has_kept_from_the_revoking_controller_are_reported() -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    scenario.disconnect(region)
    scenario.declare(zone, "rack", zone.domain)
    scenario.declare(root, "rack", root.domain)
    scenario.reconnect(region)
    write_node(scenario, zone, "rack", "never at the root")

    scenario.replace(root, zone)
    scenario.recover()

    assert not scenario.list_names(region, "rack")
    assert is_node_reported(scenario, "rack")


@pytest.mark.parametrize("direction", ["downstream", "upstream"])
def test_an_honest_value_that_a_stolen_region_has_hidden_is_reported_until_it_is_repeated(direction: str) -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    writer, victim = (root, zone) if direction == "downstream" else (zone, root)
    scenario.disconnect(region, zone)
    scenario.rename_node(writer, "hidden")
    hidden = next(batch for batch in list_batches(writer, writer.domain) if batch.stream.lane == int(NODE_SPEC.lane))
    hidden.events[:] = [PRUNED_EVENT]
    scenario.submit(victim, partial(Proposal.receive, peer=region.name, batch=hidden))
    scenario.submit(root, partial(rebuild, child=region))
    scenario.reconnect(region)
    scenario.reconnect(zone)
    assert list_mismatched_domains(root, region) | list_mismatched_domains(region, zone) == {writer.domain}

    scenario.rename_node(writer, "repeated")

    scenario.recover()
    assert scenario.list_names(victim, writer.domain) == {"repeated"}


def test_a_rebuild_ends_a_mismatch_that_two_rollbacks_and_pruning_have_left() -> None:
    scenario = RecoveryScenario()
    root, region, zone = scenario.fleet.controllers
    scenario.disconnect(zone)
    scenario.rename_node(root, "pruned")
    scenario.back_up(root, region)
    scenario.rename_node(root, "lost")
    state = leader_of(root).state
    Retention(scenario.fleet).shorten(root, state, 0, state.next_offset, lambda *_: True)
    pruned = next(batch for batch in list_batches(root, root.domain) if batch.stream.lane == int(NODE_SPEC.lane))
    scenario.submit(zone, partial(Proposal.receive, peer=region.name, batch=pruned))
    scenario.roll_back(root, region)
    scenario.reconnect(zone)
    assert list_mismatched_domains(region, zone) == {root.domain}

    scenario.submit(region, partial(rebuild, child=zone))

    scenario.recover()
    assert scenario.list_names(zone, root.domain) == {"pruned"}


def test_a_write_that_a_retired_zone_cannot_repeat_after_a_fork_is_reported() -> None:
    scenario = RecoveryScenario()
    region, zone = scenario.region, scenario.zone
    scenario.back_up(region, zone)
    scenario.rename_node(zone, "only at the root")
    [masked] = scenario.fleet.history.by_key[Key(zone.domain, NODE, NODE_SPEC)]
    scenario.disconnect(region)
    scenario.roll_back(region, zone)
    scenario.rename_node(zone, "with the same sequence number")
    write_node(scenario, region, zone.domain, "seems to have replaced both")
    scenario.submit(region, partial(retire, domain=zone.domain))

    scenario.recover()

    assert is_reported(list_reports(scenario.fleet), zone.domain, masked)


@pytest.mark.parametrize("air_gapped", [(), (2,)])
def test_a_zone_reveals_a_rollback_that_has_also_lost_a_key_change(air_gapped: tuple[int, ...]) -> None:
    scenario = RecoveryScenario(*air_gapped)
    root, region, zone = scenario.fleet.controllers
    region.credit_bytes = zone.read_commits = zone.batch_events = 1  # The grant does not arrive with the first batches.
    scenario.back_up(region)
    policy = Key(region.domain, "policies/old-key", POLICY)
    scenario.submit(region, lambda p: p.write(*policy, policy_pb2.PolicySpec(), principal=PRINCIPAL))
    scenario.rename_node(region, "signed with the old key")
    scenario.submit(root, partial(grant_key, child=region))
    scenario.rename_node(region, "signed with the new key")
    scenario.disconnect(region)

    scenario.roll_back(region)
    for _ in range(4):
        scenario.fleet.tick()
        scenario.wait()

    assert scenario.list_names(region, region.domain) == {"signed with the new key"}
    scenario.recover()
