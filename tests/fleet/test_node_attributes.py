"""Attributes that select policies come from a join token, an enrollment list or an operator, never from the machine."""

import grpc
import pytest

from souverix.console.pages.search import search_filter
from souverix.node.main import main as souverix_node
from souverix.v1 import node_pb2
from tests.fleet.fleet import JOIN_TIME_S, RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replication import raises_rpc_error
from tests.fleet.runtime import Output, run_command

NO_ATTRIBUTES = node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE)


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    """A zone below a policy that gives a card number to nodes with the tag `payments`."""
    fleet.root.ctl("create policy global/payments --node-tag payments --config app:card=4711 --yes")
    return fleet.add_controller("zone")


def has_card(zone: Controller, node: str) -> bool:
    return "card" in zone.node(node).effective_desired_state.desired_state.components["app"].configuration


def enroll(fleet: Fleet, zone: Controller, node: str, token: str, *options: str, code: int = 0) -> Output:
    """Requests a certificate once, without starting an agent."""
    arguments = ("--node", node, "--token", token, "--tls", fleet.directory / f"{node}-tls", *options)
    command = ("enroll", "--controller", zone.enrollment_address, "--wait", 0, *arguments)
    return run_command(souverix_node, command, code)


def test_self_reported_attributes_never_enter_the_node_spec(fleet: Fleet, zone: Controller) -> None:
    relay = fleet.add_relay("relay", zone)
    for name, via in (("direct", None), ("relayed", relay)):
        fleet.add_node(name, zone, relay=via, settings={"component_type": "payments"})
        node = zone.node(name)
        assert node.inventory.hardware.model
        assert node.spec == NO_ATTRIBUTES
        assert not has_card(zone, name)
    assert zone.node("relay").spec == node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_RELAY)


def test_a_token_sets_the_attributes_of_new_nodes(fleet: Fleet, zone: Controller) -> None:
    token = zone.create_token("--uses=2", "--tag=payments", "--label=site=quay", "--kind=gateway")
    for node in ("till-1", "till-2"):
        enroll(fleet, zone, node, token)
        assert zone.node(node).spec == node_pb2.NodeSpec(
            kind=node_pb2.NODE_KIND_GATEWAY, tags=["payments"], labels={"site": "quay"}
        )
        assert has_card(zone, node)


def test_enrolling_again_does_not_change_attributes(fleet: Fleet, zone: Controller) -> None:
    first, second = (zone.create_token("--node=till", "--tag=payments") for _ in range(2))
    enroll(fleet, zone, "till", first)
    zone.ctl("set node till --tag kiosk")

    enroll(fleet, zone, "till", second, "--replace")
    assert zone.node("till").spec.tags == ["kiosk"]
    assert "already exists" in zone.ctl("create token --node till --tag payments", code=None).err


@pytest.mark.parametrize(
    "options",
    ["--kind relay", "--relay --kind edge", "--user bob --tag a", pytest.param(f"--tag {'a' * 300}", id="long tag")],
)
def test_invalid_token_attributes_are_rejected(fleet: Fleet, options: str) -> None:
    assert "node_spec" in fleet.root.ctl(f"create token {options}", code=None).err


@pytest.mark.parametrize("command", ["token zone --tag {tag}", "endorsement-keys zone -f {file}"])
def test_tokens_and_lists_are_authorized_like_creating_the_node(fleet: Fleet, zone: Controller, command: str) -> None:
    bob = fleet.add_user("bob", "domain-admin", "zone")

    def create(at: Controller, tag: str) -> Output:
        file = fleet.directory / "keys.csv"
        file.write_text(f"node,fingerprint,tags\n{tag}-1,{tag.encode().hex():0<64},{tag}\n")
        return at.ctl(f"create {command.format(tag=tag, file=file)}", user=bob, code=None)

    assert create(zone, "kiosk").code == 0
    for at in (zone, fleet.root):
        assert "applying a policy from global" in create(at, "payments").err

    fleet.root.ctl("create role-binding global --role viewer --member user:bob")
    fleet.advance(seconds=JOIN_TIME_S)
    assert create(zone, "payments").code == 0
    assert zone.node_ids() == []


def test_revoking_a_token_needs_no_access_to_its_policies(fleet: Fleet, zone: Controller) -> None:
    bob = fleet.add_user("bob", "domain-admin", "zone")
    token = zone.create_token("--tag=payments")
    zone.ctl(f"delete token zone/{token.split('.')[1]}", user=bob)
    assert "JOIN_TOKEN_REVOKED" in enroll(fleet, zone, "till", token, code=2).err


def test_machine_cannot_claim_a_declared_node_name(fleet: Fleet, zone: Controller) -> None:
    zone.ctl("create node till --tag payments")
    assert "is already in use" in enroll(fleet, zone, "till", zone.create_token(), code=2).err


def test_machine_cannot_squat_on_a_name_that_is_declared_later(fleet: Fleet, zone: Controller) -> None:
    enroll(fleet, zone, "till", zone.create_token())
    with raises_rpc_error(grpc.StatusCode.ALREADY_EXISTS, "ALREADY_EXISTS"):
        zone.api.CreateNode(node_pb2.CreateNodeRequest(node_id="till", spec={"tags": ["payments"]}))


def test_approved_machine_cannot_claim_a_name_that_is_declared_later(fleet: Fleet, zone: Controller) -> None:
    token = zone.create_token("--needs-approval")
    enroll(fleet, zone, "till", token, code=1)
    zone.ctl("pki approve zone/till --reason seen")
    zone.ctl("create node till --tag payments")
    assert "is already in use" in enroll(fleet, zone, "till", token, code=2).err


def test_closed_enrollment_requires_approval_unless_the_token_specifies_a_node(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone", settings={"agents.enrollment": "known"})
    enroll(fleet, zone, "named", zone.create_token("--node=named"))
    token = zone.create_token("--tag=kiosk")
    enroll(fleet, zone, "unnamed", token, code=1)
    assert zone.node_ids() == ["named"]

    zone.ctl("pki approve zone/unnamed --reason seen")
    enroll(fleet, zone, "unnamed", token)
    assert zone.node("unnamed").spec.tags == ["kiosk"]


def test_a_disconnected_zone_without_autonomy_postpones_new_nodes(fleet: Fleet, zone: Controller) -> None:
    fleet.root.ctl("set authority zone --autonomy none --reason test")
    fleet.advance(seconds=JOIN_TIME_S)
    fleet.partition(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert "does not have the autonomy" in zone.ctl("create token --tag kiosk", code=None).err
    token = zone.create_token()
    assert "is not allowed to create nodes while disconnected" in enroll(fleet, zone, "till", token, code=1).err

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    enroll(fleet, zone, "till", token)
    assert zone.node_ids() == ["till"]


def test_replacing_unregistered_hardware_records_the_reported_machine(fleet: Fleet) -> None:
    fleet.add_node("till")
    reported = fleet.root.node("till").inventory.hardware
    fleet.root.ctl("set lifecycle till enter-maintenance --duration 1h --reason repair")
    fleet.root.ctl("set lifecycle till replace-hardware --hardware-serial SX2 --reason repair")
    replaced = fleet.root.node("till").lifecycle.replaced_hardware
    assert (replaced.serial, replaced.model) == (reported.serial, reported.model)
    assert replaced.model


def test_an_enrolled_node_is_found_by_its_reported_hardware(fleet: Fleet) -> None:
    fleet.add_node("till")
    fleet.root.ctl("create node spare --hardware-serial SX2")
    reported = fleet.root.node("till").inventory.hardware
    for field, value in (("serial", reported.serial), ("model", reported.model)):
        assert fleet.root.node_ids(f'reported_{field} = "{value}"') == ["till"]
        assert fleet.root.node_ids(f'spec.hardware.{field} = "{value}"') == []
    assert fleet.root.node_ids("reported_serial = SX2") == []
    assert fleet.root.node_ids(search_filter(reported.serial)) == ["till"]
    assert fleet.root.node_ids(search_filter("sx2")) == ["spare"]
