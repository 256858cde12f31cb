"""Nodes beyond a partition between controllers are unknown at every level, and never shown as live."""

import time

import grpc
import pytest

from souverix.v1 import domain_pb2, policy_pb2
from souverix.v1.connectivity_pb2 import CONNECTIVITY_MODE_LIVE
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.unit.controller.telemetry.recorded import RecordingTelemetry
from tools.lab.clients import error_reason


@pytest.fixture
def region(fleet: Fleet) -> Controller:
    return fleet.add_controller("region", level="regional")


@pytest.fixture
def zone(fleet: Fleet, region: Controller) -> Controller:
    """A zone of the region, with the node `edge-1`."""
    zone = fleet.add_controller("zone", region)
    fleet.add_node("edge-1", zone)
    fleet.advance(seconds=10)  # The root learns that the region has reached its new zone.
    assert is_live(fleet.root, "edge-1")
    return zone


def is_live(controller: Controller, node: str) -> bool:
    return controller.node(node).connectivity.link.mode == CONNECTIVITY_MODE_LIVE


def is_unknown(controller: Controller, node: str) -> bool:
    connectivity = controller.node(node).connectivity
    return connectivity.HasField("unreachable_since_time") and not connectivity.HasField("link")


def live_count(controller: Controller) -> int:
    request = domain_pb2.GetDomainRequest(name="domains/zone", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    counts = controller.api.GetDomain(request).domain.summary.modes
    return sum(count.node_count for count in counts if count.mode == CONNECTIVITY_MODE_LIVE)


def test_a_partitioned_zone_is_unknown_upstream(fleet: Fleet, region: Controller, zone: Controller) -> None:
    partition_s = time.time()
    fleet.partition(zone)
    fleet.advance(seconds=15)

    assert is_live(zone, "edge-1")
    for upstream in (region, fleet.root):
        assert is_unknown(upstream, "edge-1")
        connectivity = upstream.node("edge-1").connectivity
        assert connectivity.last_known.mode == CONNECTIVITY_MODE_LIVE
        assert connectivity.HasField("last_known_age")
        assert connectivity.unreachable_since_time.seconds == pytest.approx(partition_s, abs=5)
        domains = upstream.api.ListDomains(domain_pb2.ListDomainsRequest()).domains
        unreachable = [domain.id for domain in domains if domain.HasField("unreachable_since_time")]
        assert unreachable == ["zone"]
        assert upstream.node_ids("mode = LIVE") == []
        assert live_count(upstream) == 0

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    for upstream in (region, fleet.root):
        assert is_live(upstream, "edge-1")
        assert live_count(upstream) == 1


def test_a_partitioned_region_hides_nodes_in_both_directions(
    fleet: Fleet, region: Controller, zone: Controller
) -> None:
    fleet.add_node("core-1")

    fleet.partition(region)
    fleet.advance(seconds=15)
    assert is_unknown(fleet.root, "edge-1")
    assert is_unknown(zone, "core-1")
    assert is_live(region, "edge-1")

    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert is_live(fleet.root, "edge-1")
    assert is_live(zone, "core-1")


def test_a_restarted_region_never_presents_a_missing_zone_as_current(
    fleet: Fleet, region: Controller, zone: Controller
) -> None:
    root = fleet.root
    zone.ctl("create policy zone/base --policy-version v1")
    fleet.add_node("hub-1", region)

    def read_current_version() -> str:
        request = policy_pb2.GetPolicyRequest(name="domains/zone/policies/base")
        response = root.api.GetPolicy(request, metadata=[("souverix-read", "current")])
        return str(response.policy.spec.version)

    # As in a crash, the region cannot tell the root or record that it has lost the zone.
    fleet.partition(region)
    region.stop()
    fleet.advance(seconds=15)
    assert is_unknown(root, "edge-1")
    assert is_unknown(root, "hub-1")

    fleet.partition(zone)
    zone.ctl("set policy zone/base --policy-version v2")
    fleet.heal(region)
    region.start()
    for _ in range(15):
        fleet.advance(seconds=1)
        assert is_unknown(root, "edge-1")
        with pytest.raises(grpc.RpcError) as rejected:
            read_current_version()
        assert error_reason(rejected.value) == "NOT_CURRENT"
    assert is_live(root, "hub-1")

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert read_current_version() == "v2"
    assert is_live(root, "edge-1")


def test_metrics_count_unreachable_nodes_as_unknown(fleet: Fleet, zone: Controller) -> None:
    telemetry = RecordingTelemetry()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("controller.app.start_telemetry", lambda _: telemetry)
        fleet.root.restart()

    def labels() -> list[str]:
        readings = telemetry.gauges["souverix.node.count"]()
        return [label for reading in readings if reading[0] for label in reading[1:]]

    fleet.advance(seconds=20)
    assert labels() == ["zone", "live"]

    fleet.partition(zone)
    fleet.advance(seconds=30)
    assert labels() == ["zone", "unknown"]
