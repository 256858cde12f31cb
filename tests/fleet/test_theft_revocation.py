"""One revocation covers every credential of a stolen host, and lists what other controllers signed for it."""

import pytest

from controller.fleet.trust import read_domain_trust, trust_key
from federation.events.aspects import DESIRED_STATE
from souverix.v1 import node_pb2
from tests.fleet import theft
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.replication import create_policy, only_peer, policy_versions

REVOKE_ZONE = "federation revoke-controller zone-control --reason stolen"


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    fleet.root.ctl("set domain global --drift-correction correct")
    return fleet.add_controller("zone")


def test_a_revoked_zone_exchanges_nothing_even_if_its_ca_record_returns(fleet: Fleet, zone: Controller) -> None:
    root = fleet.root
    trust = read_domain_trust(theft.replica_of(root).state, "zone")
    assert trust is not None

    root.ctl(REVOKE_ZONE, user=theft.copy_admin(fleet, root))
    assert "compromised" in root.ctl("get rotation zone").out
    theft.commit(fleet, root, lambda p: p.write(*trust_key("zone"), trust.record, principal="user:alice"))
    create_policy(root, "global/confidential")
    fleet.advance(seconds=15)

    assert not policy_versions(zone, "global")
    assert "was revoked" in only_peer(zone).last_error
    assert "BUNDLE_KEY_REVOKED" in zone.send_bundle(root, code=8).err
    assert "was revoked" in root.ctl("bundle export --to zone --out", fleet.directory / "out", code=None).err


def test_a_zones_user_is_accepted_at_the_zone_but_not_at_the_root(fleet: Fleet, zone: Controller) -> None:
    user, command = theft.issue_user(fleet, zone, "alice"), "get policies --domain zone"

    zone.ctl(command, user=user)
    assert "CERTIFICATE_FROM_DOWNSTREAM" in fleet.root.ctl(command, user=user, code=None).err


def test_a_former_controller_cannot_configure_a_siblings_node(fleet: Fleet, zone: Controller) -> None:
    root, sibling = fleet.root, fleet.add_controller("sibling")
    zone.ctl("create node moved --wait-durable global")
    root.api.MoveNode(node_pb2.MoveNodeRequest(name="nodes/moved", domain="sibling"))
    fleet.advance(seconds=5)
    node = fleet.add_node("moved", sibling)
    root.ctl("create policy sibling/app --config app:owner=operator --yes")
    zone.ctl("create node template")
    zone.ctl("set desired-state template --config app:owner=thief")
    body = DESIRED_STATE.require(theft.replica_of(zone).state, "zone", "nodes/template")
    assert not root.attention("NODE_WRITES_NOT_MOVED")

    theft.commit(fleet, zone, lambda p: p.write("zone", "nodes/moved", DESIRED_STATE, body, principal="user:bob"))

    assert delivered_config(node) == {"owner": "operator"}
    [item] = root.attention("NODE_WRITES_NOT_MOVED")
    assert "desired_state by user:bob" in item.cause
    root.ctl(item.next_step.removeprefix("souverixctl "))
    root.ctl("set desired-state moved --config app:owner=bob")
    fleet.advance(seconds=5)
    assert not root.attention("NODE_WRITES_NOT_MOVED")


def test_a_revocation_lists_forwarded_writes(fleet: Fleet, zone: Controller) -> None:
    root, user = fleet.root, theft.issue_user(fleet, zone, "alice")
    root.ctl("federation transfer-authority --wait zone --to global-control --reason test")
    fleet.advance(seconds=5)
    zone.ctl("create role-binding zone/earlier --role viewer --member user:bob", user=user)
    since = theft.mark_time(fleet)
    zone.ctl("create role-binding zone/door --role viewer --member user:eve", user=user)
    root.ctl("create role-binding zone/genuine --role viewer --member user:carol")

    warnings = root.ctl(REVOKE_ZONE, "--void-since", since).err

    assert [name in warnings for name in ("door", "earlier", "genuine")] == [True, False, False]


def test_a_site_moves_copies_of_void_writes_are_reported_until_they_are_removed(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    fleet.add_controller("zone", region)
    root.ctl("federation transfer-authority --wait zone --to region-control --reason test")
    fleet.advance(seconds=5)
    region.ctl("create role-binding zone/earlier --role viewer --member user:bob")
    since = theft.mark_time(fleet)
    region.ctl("create role-binding zone/door --role viewer --member user:eve")
    root.ctl("federation move zone --new-parent global --as moved --yes")

    output = root.ctl("federation revoke-controller region-control --reason stolen --void-since", since)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert "domains/moved/bindings/door" in output.err
    assert "bindings/earlier" not in output.err
    [item] = root.attention("VOID_WRITES_COPIED")
    assert "role_binding by user:alice" in item.cause
    root.ctl(item.next_step.removeprefix("souverixctl "))
    root.ctl("delete role-binding moved/door")
    fleet.advance(seconds=5)
    assert not root.attention("VOID_WRITES_COPIED")


def test_a_zone_leaves_its_stolen_parent_when_a_bundle_brings_the_revocation(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    thief = theft.steal(fleet, region)
    with theft.intercept(zone, thief):
        theft.revoke(fleet, region)
        theft.rebuild(fleet, region)
        create_policy(zone, "zone/exposed", durable_at="region")

        region.send_bundle(zone, "--full")
        fleet.advance(seconds=3)
        create_policy(zone, "zone/confidential")
        fleet.advance(seconds=RECONNECT_TIME_S)

    assert set(theft.replica_of(thief).state.iter_subjects("zone", "policies")) == {"policies/exposed"}
