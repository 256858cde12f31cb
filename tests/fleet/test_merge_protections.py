"""Concurrent edits fail closed: protections stay in effect, and an invalid merged value reaches no node."""

import pytest

from controller.fleet.assignment.redundancy_groups import GroupRule, find_group_rule
from controller.fleet.attestation.policy import resolve_attestation_policy
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.partitions import partitioned
from tests.fleet.replication import open_conflicts
from tests.fleet.sites import Sites
from tests.fleet.theft import replica_of


def resolve(at: Controller, winner: Controller) -> None:
    [conflict] = open_conflicts(at)
    at.ctl("set conflict", conflict.name.rpartition("/")[2], "--winner", winner.id)


def test_an_invalid_merged_override_holds_only_the_affected_component(sites: Sites) -> None:
    fleet, root, zone = sites.fleet, sites.fleet.root, sites.fleet.add_controller("zone")
    sip = sites.add_node("n1", zone)
    exporter = sites.add_exporter(sip)
    zone.ctl("create policy zone/base --version sip=1.0 --version exporter=1.0 --yes")
    zone.ctl("set desired-state n1 --version sip=2.0 --config sip:log=debug")
    sites.wait_until(lambda: sip.version == "2.0" and sip.is_up)

    with partitioned(fleet, zone):
        zone.ctl("set desired-state n1 --replace --version sip=2.0")
        root.ctl("set desired-state n1 --version sip=")
    zone.ctl("set policy zone/base --version exporter=2.0 --yes")
    sites.wait_until(lambda: exporter.version == "2.0")

    assert "1.0" not in sip.versions
    for controller in (root, zone):
        [item] = controller.attention("COMPONENT_GUARDED")
        assert "sip was left unchanged: concurrent edits have made the node's override invalid" in item.cause
    assert "components.sip is empty" in " ".join(zone.ctl("get drift n1").out.split())

    resolve(zone, winner=root)
    sites.wait_until(lambda: sip.version == "1.0")
    assert not zone.attention("COMPONENT_GUARDED")


def test_removing_different_tags_does_not_apply_a_policy_to_every_node(sites: Sites) -> None:
    fleet, root, zone = sites.fleet, sites.fleet.root, sites.fleet.add_controller("zone")
    selected, other = sites.add_node("n1", zone), sites.add_node("n2", zone)
    zone.ctl("set node n1 --tag voice --tag edge")
    zone.ctl("create policy zone/sip --node-tag voice --node-tag edge --version sip=2.0 --yes")
    sites.wait_until(lambda: selected.version == "2.0" and selected.is_up)

    with partitioned(fleet, zone):
        zone.ctl("set policy zone/sip --node-tag voice --priority 1 --yes")
        root.ctl("set policy zone/sip --node-tag edge --priority 2 --yes")

    assert "selects more nodes than on any side" in " ".join(zone.ctl("get drift n1").out.split())
    edit = zone.ctl("set policy zone/sip --policy-version v2 --yes", code=None)
    assert "concurrent edits have made policies/sip invalid" in edit.err

    resolve(zone, winner=zone)  # One choice decides both the priority and the tags.
    sites.wait(30)
    assert (selected.versions, other.versions) == (["2.0"], [])
    assert not open_conflicts(root)
    assert not zone.attention("COMPONENT_GUARDED")


def test_invalid_merged_domain_settings_keep_their_stricter_meaning(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    zone.ctl("set domain zone --redundancy-label pair --yes")
    zone.ctl("set attestation-policy zone --pin agent.program")

    with partitioned(fleet, zone):
        zone.ctl("set domain zone --redundancy-max-unavailable 2 --yes")
        zone.ctl("set attestation-policy zone --pin agent.program --max-age 3h")
        root.ctl("set domain zone --unset redundancy-label --yes")
        root.ctl("set attestation-policy zone --pin agent.program --interval 5h")

    assert len(open_conflicts(zone)) == 2
    state = replica_of(zone).state
    assert find_group_rule(state, "zone") == GroupRule("zone", "pair", 2)
    attestation = resolve_attestation_policy(state, "zone")
    assert (attestation.interval_ms, attestation.max_age_ms) == (5_400_000, 10_800_000)

    for conflict in open_conflicts(zone):
        zone.ctl("set conflict", conflict.name.rpartition("/")[2], "--winner", root.id)
    assert find_group_rule(state, "zone") is None
    assert not open_conflicts(zone)


def test_a_quarantine_beats_a_later_concurrent_transition(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("n1", zone)
    fleet.advance(seconds=10)

    with partitioned(fleet, zone):
        root.ctl("set lifecycle n1 quarantine --reason suspicious --exit-condition inspected")
        fleet.advance(seconds=2)
        zone.ctl("set lifecycle n1 enter-maintenance --duration 5m --reason service")
    fleet.advance(seconds=300)  # The end of the overruled maintenance does not release the node.

    for controller in (root, zone):
        assert controller.node_ids("lifecycle.phase=QUARANTINED") == ["n1"]
    resolve(zone, winner=zone)
    fleet.advance(seconds=10)
    assert root.node_ids("lifecycle.phase=QUARANTINED") == []


@pytest.mark.parametrize("is_restricted_by_root", [False, True])
def test_a_restriction_in_the_lower_ranked_write_keeps_observations_in_the_zone(
    fleet: Fleet, is_restricted_by_root: bool
) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    first, second = (root, zone) if is_restricted_by_root else (zone, root)

    with partitioned(fleet, zone):
        first.ctl("set domain zone --restrict-data observations")
        fleet.advance(seconds=2)
        second.ctl("set domain zone --label cost-centre=42 --yes")
        if not is_restricted_by_root:
            fleet.add_node("n1", zone)  # Its observations are in the backlog when the root's write arrives.
    if is_restricted_by_root:
        fleet.add_node("n1", zone)
        fleet.advance(seconds=10)

    assert zone.node("n1").HasField("inventory")
    assert root.node("n1").HasField("actual_state")
    assert not root.node("n1").HasField("inventory")
    assert "cost-centre" in zone.ctl("get domain zone -o yaml").out


def test_a_binding_that_merges_to_no_members_grants_nothing_and_leaves_a_way_in(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    bob, carol = fleet.add_user("bob"), fleet.add_user("carol")
    zone.ctl("create role-binding zone/on-call --role domain-admin --member user:bob --member user:carol")

    with partitioned(fleet, zone):
        zone.ctl("set role-binding zone/on-call --member user:bob", user=bob)
        root.ctl("set role-binding zone/on-call --member user:carol")

    for controller in (root, zone):
        for user in (bob, carol):
            assert "ACCESS_DENIED" in controller.ctl("get policies --domain zone", user=user, code=None).err
        assert "on-call" in controller.ctl("get role-bindings").out
    assert not open_conflicts(zone)

    zone.admin = "rescue"
    zone.stop()
    zone.configure({"access.admins": ["user:rescue"]})
    zone.start()
    zone.issue_admin_certificate()
    fleet.advance(seconds=RECONNECT_TIME_S)
    zone.ctl("set role-binding zone/on-call --member user:bob")
    zone.ctl("get policies --domain zone", user=bob)
