"""`--current` on both sides of a partition."""

from typing import Any

from grpc import RpcError, StatusCode

from souverix.v1 import (
    access_pb2,
    attention_pb2,
    command_pb2,
    controller_pb2,
    domain_pb2,
    graph_pb2,
    job_pb2,
    policy_pb2,
    rollout_pb2,
)
from tests.fleet.fleet import Controller, Fleet
from tools.lab.stubs import Stub

READS_OF_INHERITED_POLICIES = (
    "describe supply-policy zone",
    "describe attestation-policy zone",
    "get vulnerabilities --domain zone",
    "get secrets --domain zone",
)


def test_only_reads_of_inherited_policies_fail_in_a_partition(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.advance(seconds=5)
    for command in READS_OF_INHERITED_POLICIES:
        zone.ctl(f"--current {command}")

    fleet.partition(zone)
    fleet.advance(seconds=120)

    assert not [
        command
        for command in READS_OF_INHERITED_POLICIES
        if "policies from global" not in zone.ctl(f"--current {command}", code=None).err
    ]
    zone.ctl("--current get commands --domain zone")


def select_current(at: Controller, requests: list[Any], user: str = "") -> list[Any]:
    """Returns the requests that succeed as current reads."""
    api, current_requests = Stub(at.channel(user)), []
    for request in requests:
        method = getattr(api, type(request).__name__.removesuffix("Request"))
        try:
            method(request, metadata=[("souverix-read", "current")])
        except RpcError as error:
            if error.code() is not StatusCode.UNAVAILABLE:
                raise
        else:
            current_requests.append(request)
    return current_requests


def test_reads_check_the_domains_that_their_request_does_not_name(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("create domain lab --parent global --kind cluster")
    lab_viewer = fleet.add_user("bob", "viewer", "lab")
    fleet.add_node("n1", zone).stop()
    fleet.advance(seconds=180)
    item = root.api.ListAttentionItems(attention_pb2.ListAttentionItemsRequest(domain="zone")).items[0]
    access = access_pb2.CheckAccessRequest(method="souverix.v1.NodeService/GetNode", domain="zone")
    controllers = controller_pb2.ListControllersRequest()
    at_both = [access, attention_pb2.GetAttentionItemRequest(name=item.name)]
    at_zone = [*at_both, access_pb2.WhoAmIRequest()]
    at_root = [
        *at_both,
        controllers,
        domain_pb2.GetDomainRequest(name="domains/global", view=domain_pb2.DOMAIN_VIEW_SUMMARY),
        graph_pb2.GetGraphRequest(root="nodes/n1"),
        graph_pb2.GetGroupedGraphRequest(),
        graph_pb2.GetImpactRequest(vertex="nodes/n1"),
    ]
    assert select_current(root, at_root) == at_root
    assert select_current(zone, at_zone) == at_zone

    fleet.partition(zone)
    fleet.advance(seconds=60)

    assert select_current(root, at_root) + select_current(zone, at_zone) == []
    local = [controller_pb2.GetStatusRequest(), domain_pb2.GetDomainRequest(name="domains/global")]
    assert select_current(root, local) == local
    # An error would reveal the outage to a user who may not read the zone.
    assert select_current(root, [access, controllers], lab_viewer) == [access, controllers]


def test_lists_check_every_domain_that_their_items_describe(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("create domain lab --parent global --kind cluster")
    fleet.add_node("n1", zone)
    fleet.add_node("n2")
    root.ctl("command ping n1 n2")
    root.ctl("create job global/restart --action 'restart app' --yes")
    fleet.advance(seconds=5)
    at_zone = [policy_pb2.ListPoliciesRequest(domain="zone")]
    at_root = [
        command_pb2.ListCommandsRequest(domain="global"),
        job_pb2.GetJobRequest(name="domains/global/jobs/restart"),
        job_pb2.ListJobsRequest(domain="global"),
        rollout_pb2.ListRolloutsRequest(domain="global"),
    ]
    assert select_current(root, at_root) + select_current(zone, at_zone) == at_root + at_zone

    fleet.partition(zone)
    fleet.advance(seconds=60)

    assert select_current(root, at_root) + select_current(zone, at_zone) == []
    unrelated = [command_pb2.ListCommandsRequest(domain="lab"), job_pb2.ListJobsRequest(domain="lab")]
    assert select_current(root, unrelated) == unrelated
