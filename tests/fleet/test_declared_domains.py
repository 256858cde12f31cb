"""A domain is declared, with its policies, nodes and subdomains, before its controller joins."""

from typing import Any

import grpc
import pytest

from controller.pki.signing import Ed25519Signer
from souverix.v1 import attention_pb2, authority_pb2, domain_pb2, node_pb2, policy_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.replication import (
    assert_log_verifies,
    create_policy,
    open_conflicts,
    policy_versions,
    restore_snapshot,
    take_snapshot,
)
from tests.fleet.sites import Sites

ADMIT = "confirm-membership --admit zone-control"


def declare(controller: Controller, domain: str, parent: str = "global", **settings: Any) -> None:
    """Declares a domain that awaits its controller."""
    request = domain_pb2.CreateDomainRequest(domain_id=domain, spec={"parent": parent}, controller=settings)
    controller.api.CreateDomain(request)


def declare_nodes(controller: Controller, domain: str, count: int) -> None:
    for start in range(0, count, 100):
        items = [{"domain": domain, "node_id": f"n{number}"} for number in range(start, min(start + 100, count))]
        controller.api.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=items))


def read_record(controller: Controller, domain: str) -> authority_pb2.AuthorityRecord:
    reply = controller.api.GetDomain(domain_pb2.GetDomainRequest(name=f"domains/{domain}"))
    record: authority_pb2.AuthorityRecord = reply.domain.authority.record
    return record


def test_three_declared_levels_join_and_keep_their_declarations(fleet: Fleet) -> None:
    root = fleet.root
    declare(root, "region", level="AUTHORITY_LEVEL_REGIONAL")
    declare(root, "zone", "region", autonomy={"can_operate_isolated": True}, sync={"frequency": {"seconds": 2}})
    root.ctl("create domain rack --parent zone")
    root.ctl("create node n0 --domain rack")
    root.ctl("create policy zone/app --config app:port=1 --yes")
    assert "create token global --child region" in root.ctl("create token region --child zone", code=4).err
    assert "declared with level regional" in root.ctl("create token global --child region --level local", code=4).err
    assert "without --replace" in root.ctl("create token global --child region --replace --reason test", code=4).err

    region = fleet.add_controller("region")
    fleet.advance(seconds=5)
    zone = Controller(fleet, "zone", region)
    # As in the guide, the root forwards the request for the token.
    zone.install("join", root.ctl("create token region --child zone -o json").json["fullToken"])
    fleet.launch(zone)
    fleet.add_node("n0", zone)
    fleet.advance(seconds=10)

    for controller in (root, region, zone):
        record = read_record(controller, "zone")
        assert (record.controller, record.master_of_record, record.awaits_controller) == (zone.id, zone.id, False)
        assert record.autonomy == authority_pb2.Autonomy(can_operate_isolated=True)
        assert record.sync.frequency.seconds == 2
        assert read_record(controller, "rack").master_of_record == zone.id
        assert read_record(controller, "region").level == authority_pb2.AUTHORITY_LEVEL_REGIONAL
        assert controller.node_ids("mode = LIVE", domain="zone", include_subtree=True) == ["n0"]
    assert policy_versions(zone, "zone").keys() == {"app"}
    assert not open_conflicts(root)
    assert not root.api.ListAttentionItems(attention_pb2.ListAttentionItemsRequest(include_subtree=True)).items
    assert "already been used" in region.ctl("create token region --child zone", code=4).err


def test_a_token_joins_a_declared_domain_only_at_the_master_of_record_of_its_parent(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region")
    declare(region, "zone", "region")
    root.ctl("federation transfer-authority region --to global-control --force --reason test")
    fleet.advance(seconds=1)

    error = region.ctl("create token region --child zone", code=4).err

    assert "transfer-authority region --to region-control" in error


def test_a_declared_site_joins_across_an_air_gap(fleet: Fleet) -> None:
    root = fleet.root
    declare(root, "island", level="AUTHORITY_LEVEL_AUTONOMOUS")
    declare_nodes(root, "island", 2)
    create_policy(root, "island/app")

    island = fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    create_policy(island, "island/local")
    island.send_bundle(root)

    assert island.node_ids() == ["n0", "n1"]
    assert policy_versions(root, "island").keys() == {"app", "local"}
    assert read_record(island, "island").sync.mode == authority_pb2.SYNC_MODE_MANUAL


def test_writes_on_both_sides_of_a_partitioned_join_are_kept(fleet: Fleet) -> None:
    root = fleet.root
    declare(root, "region")
    declare(root, "zone", "region")
    region = fleet.add_controller("region")
    fleet.partition(region)

    zone = fleet.add_controller("zone", region)
    create_policy(zone, "zone/local")
    create_policy(root, "zone/central")
    root.ctl("federation transfer-authority region --to global-control --force --reason test")
    root.ctl("set authority zone --autonomy none")
    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    for controller in (root, region, zone):
        assert read_record(controller, "zone").controller == zone.id
        assert policy_versions(controller, "zone").keys() == {"local", "central"}


def test_a_join_outranks_a_declaration_from_the_other_side_of_a_partition(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region")
    fleet.partition(region)
    root.ctl("federation transfer-authority region --to global-control --force --reason test")

    zone = fleet.add_controller("zone", region)
    fleet.advance(seconds=5)
    declare(root, "zone", "region")
    create_policy(root, "zone/central")
    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    for controller in (root, region, zone):
        assert read_record(controller, "zone").master_of_record == zone.id
        assert policy_versions(controller, "zone").keys() == {"central"}


def test_machines_and_secrets_stay_out_until_the_join(fleet: Fleet) -> None:
    root = fleet.root
    declare(root, "zone")
    root.ctl("create domain rack --parent zone")
    root.ctl("create node declared --domain rack")
    fleet.add_node("enrolled")

    for command in (
        "create token zone --node declared",
        "set placement enrolled --domain rack",
        "create policy rack/app --secret app:password=- --yes",
    ):
        assert "zone awaits its controller" in root.ctl(command, code=4, stdin="secret").err
    with pytest.raises(AssertionError, match="zone awaits its controller"):
        fleet.add_node("declared")
    assert "federation retire zone" in root.ctl("delete domain zone", code=4).err
    with pytest.raises(grpc.RpcError, match="rack, which has no controller"):
        declare(root, "below", "rack")


def test_nothing_waits_for_a_domain_that_awaits_its_controller(sites: Sites) -> None:
    fleet, root = sites.fleet, sites.fleet.root
    region = fleet.add_controller("region")
    declare(root, "zone", "region")
    declare_nodes(root, "zone", 7)
    sites.add_node("enrolled", region)

    root.ctl("create policy global/sip --version sip=2.0 --wave 25% --soak-time 1s --yes")
    sites.wait_until(lambda: sites.get_state("global/sip") == "COMPLETED")
    for step in ("start", "switch", "finish"):
        root.ctl("pki rotation", step, "region")
        fleet.advance(seconds=30)

    assert "n6" in root.ctl("get nodes --current").out

    sites.add_node("n0", fleet.add_controller("zone", region))
    sites.wait_until(lambda: "n0" in root.node_ids("version.sip = 2.0", include_subtree=True))


@pytest.mark.parametrize(
    ("commands", "reason"),
    [
        (
            ["set placement enrolled --domain rack", "set placement enrolled --domain global"],
            "nodes/enrolled has enrolled in rack",
        ),
        (["create policy rack/app --secret app:password=- --key-holder global --yes"], "secrets have been set in rack"),
    ],
)
def test_a_domain_that_has_been_in_use_cannot_get_a_controller(fleet: Fleet, commands: list[str], reason: str) -> None:
    root = fleet.root
    root.ctl("create domain zone --parent global")
    root.ctl("create domain rack --parent zone")
    fleet.add_node("enrolled")
    token = root.create_token("--child", "zone")

    for command in commands:
        root.ctl(command, stdin="secret")

    assert reason in root.ctl("create token global --child zone", code=4).err
    assert reason in Controller(fleet, "zone", root).install("join", token, code=None).err


def test_a_secret_that_is_encrypted_for_an_ancestor_stays_out_until_the_join(fleet: Fleet) -> None:
    root = fleet.root
    declare(root, "zone")
    root.ctl("create policy global/app --secret app:password=- --yes", stdin="secret")
    policy = root.api.GetPolicy(policy_pb2.GetPolicyRequest(name="domains/global/policies/app")).policy

    with pytest.raises(grpc.RpcError, match="zone awaits its controller"):
        root.api.CreatePolicy(policy_pb2.CreatePolicyRequest(domain="zone", policy_id="app", spec=policy.spec))


def test_only_the_master_of_record_of_the_parent_gives_a_controller_to_a_plain_domain(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region")
    root.ctl("create domain zone --parent region")
    fleet.advance(seconds=5)
    token = region.create_token("--child", "zone")
    root.ctl("federation transfer-authority region --to global-control --wait")
    fleet.advance(seconds=5)
    fleet.partition(region)
    root.ctl("delete domain zone")

    rejection = Controller(fleet, "zone", region).install("join", token, code=None)

    assert "only the master-of-record of region" in rejection.err


def test_a_domain_that_was_declared_without_a_controller_can_get_one(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("create domain zone --parent global --kind edge-zone")
    declare_nodes(root, "zone", 1)
    root.ctl("create policy global/app --secret app:password=- --yes", stdin="secret")

    zone = fleet.add_controller("zone")
    zone.ctl("create policy zone/db --secret db:password=- --yes", stdin="secret")
    fleet.add_node("n0", zone)
    fleet.advance(seconds=10)

    assert read_record(root, "zone").master_of_record == zone.id
    assert root.node_ids("mode = LIVE", domain="zone") == ["n0"]
    assert not open_conflicts(root)


@pytest.mark.parametrize("key_domain", ["zone", "rack"])
def test_a_secret_from_across_a_partition_survives_a_late_join(fleet: Fleet, key_domain: str) -> None:
    root, region = fleet.root, fleet.add_controller("region")
    root.ctl("create domain zone --parent region")
    root.ctl("create domain rack --parent zone")
    fleet.advance(seconds=5)
    file = fleet.directory / "app.yaml"
    spec = "  spec:\n    components:\n      app:\n        configuration:\n          password: !secret secret\n"
    file.write_text(f"policy:\n  name: {key_domain}/app\n{spec}")
    root.ctl("create secrets --key-holder region -f", file)
    file.write_text(file.read_text().replace(f"name: {key_domain}/app", "name: global/app"))
    fleet.partition(region)
    root.ctl("apply --yes -f", file)
    zone = fleet.add_controller("zone", region)
    zone.ctl("create node n1 --domain rack")
    node = fleet.add_node("n1", zone)

    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S + 10)

    assert delivered_config(node) == {"password": "secret"}


@pytest.mark.parametrize(("node_count", "backup_has_nodes"), [(2, True), (2000, False)])
def test_a_parent_that_lost_a_join_readmits_the_child(fleet: Fleet, node_count: int, backup_has_nodes: bool) -> None:
    root = fleet.root
    declare(root, "zone")
    backup = root.back_up()
    declare_nodes(root, "zone", node_count)
    if backup_has_nodes:
        backup = root.back_up()
    zone = fleet.add_controller("zone")
    create_policy(zone, "zone/before", durable_at="global")
    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert root.attention("RECOVERY_MODE")
    [item] = root.attention("CHILD_UNKNOWN")
    assert ADMIT in item.next_step
    assert ADMIT in root.ctl("create token global --child zone", code=4).err
    create_policy(zone, "zone/meanwhile")

    root.confirm_membership("--admit", "zone-control")
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert read_record(root, "zone") == read_record(zone, "zone")
    assert policy_versions(root, "zone").keys() == {"before", "meanwhile"}
    assert root.node(f"n{node_count - 1}").domain == "zone"
    assert not root.attention("CHILD_UNKNOWN")
    assert not zone.attention("UNKNOWN_TO_PARENT")
    assert not open_conflicts(root)
    assert_log_verifies(root)


def test_a_lost_join_reveals_a_disk_rollback_that_has_forked_the_stream(fleet: Fleet) -> None:
    root = fleet.root
    declare(root, "zone")
    snapshot = take_snapshot(root)
    zone = fleet.add_controller("zone")
    create_policy(zone, "zone/sip")
    fleet.partition(zone)
    restore_snapshot(root, snapshot)
    declare_nodes(root, "zone", 5)
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)

    root.confirm_membership("--admit", "zone")
    fleet.advance(seconds=2 * RECONNECT_TIME_S)

    assert policy_versions(root, "zone") == {"sip": "v1"}
    assert len(zone.node_ids()) == 5
    create_policy(zone, "zone/after", durable_at="global")


def test_a_sibling_reveals_the_lost_join_of_an_offline_child(fleet: Fleet) -> None:
    root = fleet.root
    fleet.add_controller("sibling")
    declare(root, "zone")
    backup = root.back_up()
    fleet.add_controller("zone").stop()
    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)
    root.confirm_membership()

    [item] = root.attention("CHILD_UNKNOWN")
    assert item.resource.endswith("controllers/zone-control")
    assert ADMIT in root.ctl("create token global --child zone", code=4).err


def test_a_lost_child_is_readmitted_after_its_domain_was_declared_again(fleet: Fleet) -> None:
    root = fleet.root
    backup = root.back_up()
    declare(root, "zone")
    zone = fleet.add_controller("zone")
    create_policy(zone, "zone/before", durable_at="global")
    fleet.partition(zone)
    root.restore(backup)
    declare(root, "zone")
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)

    root.confirm_membership("--admit", "zone-control")
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert read_record(root, "zone").controller == zone.id
    assert policy_versions(root, "zone").keys() == {"before"}
    create_policy(zone, "zone/after", durable_at="global")


def test_register_child_rejects_settings_that_contradict_the_declaration(fleet: Fleet) -> None:
    root = fleet.root
    declare(root, "zone", autonomy={}, sync={"mode": "SYNC_MODE_MANUAL"})
    register = f"federation register-child zone --public-key {Ed25519Signer.generate().public_key.hex()}"

    for options in ("--sync continuous", "--autonomy full"):
        assert "declared with another autonomy or sync" in root.ctl(f"{register} {options}", code=4).err
    root.ctl(f"{register} --sync manual --autonomy none")

    assert read_record(root, "zone").controller == "zone-control"
