"""Writes replicate across three levels, and every rejection states its reason."""

import pytest
from grpc import StatusCode

from souverix.v1 import command_pb2, domain_pb2, node_pb2
from tests.fleet.fleet import ADMIN, Fleet
from tests.fleet.replication import assert_log_verifies, create_policy, policy_versions, raises_rpc_error, update_policy


@pytest.mark.smoke("Federation")
def test_domains_and_writes_replicate_up_and_down(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)

    create_policy(root, "global/base")
    receipt = create_policy(zone, "zone/sip", durable_at="global").receipt
    assert receipt.durable_at == ["zone", "region", "global"]
    fleet.advance(seconds=3)

    domains = root.api.ListDomains(domain_pb2.ListDomainsRequest()).domains
    masters = {domain.id: domain.authority.record.master_of_record for domain in domains}
    assert masters == {"global": root.id, "region": region.id, "zone": zone.id}
    for controller in (root, region, zone):
        assert policy_versions(controller, "global") == {"base": "v1"}
        assert policy_versions(controller, "zone") == {"sip": "v1"}
        assert_log_verifies(controller)


@pytest.mark.smoke("Federation")
def test_write_is_forwarded_to_the_master_of_record_and_immediately_readable(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)

    for controller in (fleet.root, region):
        name = f"via-{controller.name}"
        receipt = create_policy(controller, f"zone/{name}").receipt
        assert receipt.controller == zone.id
        assert not receipt.unconfirmed
        assert not receipt.arrival_pending
        assert policy_versions(controller, "zone")[name] == policy_versions(zone, "zone")[name] == "v1"
        update_policy(controller, f"zone/{name}", "v2")
        assert policy_versions(controller, "zone")[name] == "v2"


def test_a_controller_rejects_writes_outside_its_subtree(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")

    with raises_rpc_error(StatusCode.PERMISSION_DENIED, "FORWARD_UNAUTHORIZED"):
        create_policy(zone, "global/sip")
    with raises_rpc_error(StatusCode.FAILED_PRECONDITION, "NOT_MASTER_OF_RECORD") as rejection:
        create_policy(zone, "no-such-domain/sip")
    assert "no-such-domain" in rejection.value.details()

    # Not even disabling RBAC lets the zone write there on behalf of its own users.
    fleet.use_local_admin(zone)
    for controller in (fleet.root, zone):
        controller.configure({"access.mode": "off"})
        controller.restart()
    fleet.advance(seconds=3)
    with raises_rpc_error(StatusCode.PERMISSION_DENIED, "DOMAIN_OUT_OF_SCOPE"):
        create_policy(zone, "global/sip")


def test_a_repeated_request_is_executed_once(fleet: Fleet) -> None:
    first = create_policy(fleet.root, "global/sip", request_id="request-1")
    second = create_policy(fleet.root, "global/sip", request_id="request-1")

    assert second.receipt.repeated_request
    assert second.receipt.commit_offset == first.receipt.commit_offset
    assert second.policy.etag == first.policy.etag
    with raises_rpc_error(StatusCode.INVALID_ARGUMENT, "REQUEST_ID_REUSED"):
        create_policy(fleet.root, "global/other", request_id="request-1")


def test_a_write_with_a_stale_etag_is_rejected_and_audited(fleet: Fleet) -> None:
    etag = create_policy(fleet.root, "global/sip").policy.etag
    update_policy(fleet.root, "global/sip", "v2", etag)

    with raises_rpc_error(StatusCode.ABORTED, "ETAG_MISMATCH"):
        update_policy(fleet.root, "global/sip", "v3", etag)

    assert policy_versions(fleet.root, "global") == {"sip": "v2"}
    assert "ETAG_MISMATCH" in fleet.root.ctl("get audit --by", f"user:{ADMIN}", "-o", "json").out


def test_the_root_sees_and_commands_the_nodes_of_a_zone(fleet: Fleet) -> None:
    api, names = fleet.root.api, ["edge-1", "edge-2", "edge-3"]
    zone = fleet.add_controller("zone", fleet.add_controller("region", level="regional"))
    for name in names:
        fleet.add_node(name, zone)

    nodes = api.ListNodes(node_pb2.ListNodesRequest(domain="zone", view=node_pb2.NODE_VIEW_FULL)).nodes
    assert [node.id for node in nodes if node.inventory.memory_bytes] == names

    for semantics in (command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE, command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE):
        request = command_pb2.IssueCommandRequest(targets={"domain": "zone"}, semantics=semantics)
        request.action.refresh_inventory.SetInParent()
        command = api.IssueCommand(request).command
        updates = api.WatchDeliveries(command_pb2.WatchDeliveriesRequest(name=command.name), timeout=30)
        states = {update.changed.node: update.changed.state for update in updates if update.HasField("changed")}
        assert states == dict.fromkeys(names, command_pb2.DELIVERY_STATE_SUCCEEDED)
