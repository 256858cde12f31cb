"""A zone keeps its nodes' gauges, and sends them upstream once per interval or when they matter."""

import csv
import re
import time
from collections.abc import Callable

import pytest

from controller.fleet.gauges.outbox import GaugeOutbox
from souverix.node.settings import DEFAULT_REPORT_INTERVAL_S
from souverix.v1.domain_pb2 import DOMAIN_VIEW_SUMMARY, ListDomainsRequest
from souverix.v1.drift_pb2 import DRIFT_STATE_DRIFTING
from souverix.v1.node_pb2 import NODE_VIEW_BASIC, NODE_VIEW_FULL, ListNodesRequest
from tests.fleet.applications import INSPECT_INTERVAL_S, Application, Applications, limit_load
from tests.fleet.console import console_page
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import assert_log_verifies, count_unacknowledged
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas

HOUR_S = 3600


class GaugeSite:
    """A zone with the node `edge`, whose load of 1 is published, and whose load of 2 is held."""

    def __init__(self, fleet: Fleet, patch: pytest.MonkeyPatch, zone: Controller) -> None:
        self.fleet, self.zone, self.app = fleet, zone, Application(load=1)
        # Start at ten past, so that no test reaches the node's slot, at three past, by accident.
        self.skip((600 - time.time()) % HOUR_S)
        self.node = fleet.add_node("edge", zone, settings=Applications(patch).add("edge", self.app))
        self.set_load(1)
        self.set_load(2)

    def set_load(self, load: int) -> None:
        self.app.load = load
        self.fleet.advance(seconds=2 * INSPECT_INTERVAL_S)

    def skip(self, seconds: float) -> None:
        self.fleet.clock.block(seconds=seconds)
        self.fleet.advance(seconds=30)


def get_load(at: Controller) -> int:
    return int(at.node("edge").actual_state.components[0].values["load"])


@pytest.fixture
def site(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> GaugeSite:
    share_logs_between_replicas(monkeypatch)
    site = GaugeSite(fleet, monkeypatch, fleet.add_controller("zone"))
    assert (get_load(site.zone), get_load(fleet.root)) == (2, 1)
    return site


def test_a_held_gauge_is_dated_upstream_and_leaves_the_link_in_sync(fleet: Fleet, site: GaugeSite) -> None:
    root = fleet.root
    fleet.advance(seconds=120)

    assert not root.node("edge").HasField("last_known_time")
    assert re.search(r"app\.load +1 +2m", root.ctl("describe node edge").out)
    [row] = csv.DictReader(root.ctl("get nodes -o csv").out.splitlines())
    assert row["GAUGE AGE"]
    assert re.search(r"app\.load: 1.*reported .*2 ?m.* ago", console_page(fleet, "/nodes/edge").text)
    assert "local_report" in site.zone.ctl("get observations edge -o json").out
    assert count_unacknowledged(site.zone) == 0
    assert "VERIFIED" in root.ctl("get controllers").out
    assert_log_verifies(site.zone)


def fail_over(zone: Controller) -> None:
    with fail_over_to_standby(zone):
        assert get_load(zone) == 2


def restore(zone: Controller) -> None:
    zone.restore(zone.back_up())


@pytest.mark.parametrize("disrupt", [Controller.restart, Controller.change_key, fail_over, restore])
def test_an_offline_nodes_held_gauge_is_published_with_its_original_time(
    fleet: Fleet, site: GaugeSite, disrupt: Callable[[Controller], object]
) -> None:
    gauge_time = site.zone.node("edge").gauge_time
    site.node.stop()
    disrupt(site.zone)
    fleet.advance(seconds=30)
    assert (get_load(site.zone), get_load(fleet.root)) == (2, 1)

    site.skip(HOUR_S)

    assert (get_load(fleet.root), fleet.root.node("edge").gauge_time) == (2, gauge_time)


def test_an_agent_repeats_a_gauge_that_a_restore_has_lost(fleet: Fleet, site: GaugeSite) -> None:
    backup = site.zone.back_up()
    site.set_load(3)
    site.zone.restore(backup)
    fleet.advance(seconds=60)
    assert get_load(site.zone) == get_load(fleet.root) == 3


def test_new_limits_crossings_and_state_changes_go_upstream_at_once(fleet: Fleet, site: GaugeSite) -> None:
    root = fleet.root
    limit_load(root, 10)
    fleet.advance(seconds=2)
    assert get_load(root) == 2

    for load, upstream_load in ((10, 2), (11, 11), (12, 11), (9, 9), (8, 9)):
        site.set_load(load)
        assert (get_load(site.zone), get_load(root)) == (load, upstream_load)
        assert (root.node("edge").drift.state == DRIFT_STATE_DRIFTING) == (load > 10)
        assert ("values were reported" in root.ctl("get drift edge").out) == (load > 10)

    site.app.is_healthy = False
    site.set_load(7)
    assert get_load(root) == 7


def test_a_limit_that_the_zone_has_not_received_is_met_only_as_of_the_gauge_time(fleet: Fleet, site: GaugeSite) -> None:
    root = fleet.root
    fleet.advance(seconds=120)
    fleet.partition(site.zone)
    fleet.advance(seconds=60)
    assert not root.node("edge").drift.HasField("gauge_time")

    limit_load(root, 1)  # Only the held load violates this limit.

    node = root.node("edge")
    assert node.last_known_time.seconds - node.gauge_time.seconds >= 120
    assert node.drift.gauge_time == node.gauge_time
    for view in (NODE_VIEW_BASIC, NODE_VIEW_FULL):
        [listed_node] = root.api.ListNodes(ListNodesRequest(view=view)).nodes
        assert listed_node.drift.gauge_time == node.gauge_time
    for command in ("get nodes", "describe node edge", "get drift zone", "get compliance zone"):
        assert re.search(r"(IN_SPEC|COMPLIANT) \(gauges 3m old\)", root.ctl(command).out), command
    for path in ("/domains/zone/nodes", "/nodes/edge"):
        assert re.search(r"in spec</span> \(gauges .*3 ?m.* old\)", console_page(fleet, path).text), path
    assert root.node_ids("drift.state = UNKNOWN AND compliance = UNKNOWN") == ["edge"]

    fleet.heal(site.zone)
    fleet.advance(seconds=60)

    drift = root.node("edge").drift
    assert drift.state == DRIFT_STATE_DRIFTING
    assert not drift.HasField("gauge_time")


def count_unknown(at: Controller) -> tuple[int, int]:
    """Returns how many of the zone's nodes have an unknown drift state, and an unknown compliance."""
    domains = at.api.ListDomains(ListDomainsRequest(view=DOMAIN_VIEW_SUMMARY)).domains
    [summary] = [domain.summary for domain in domains if domain.id == "zone"]
    return summary.drift.unknown_node_count, summary.compliance.unknown_node_count


@pytest.mark.parametrize(
    ("maximum", "state", "restarts"), [(1, "DRIFTING", False), (5, "IN_SPEC", False), (5, "IN_SPEC", True)]
)
def test_a_limit_is_met_only_as_of_the_gauge_time_until_a_connected_zone_acknowledges_it(
    fleet: Fleet, site: GaugeSite, maximum: int, state: str, restarts: bool
) -> None:
    root = fleet.root
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(GaugeOutbox, "draft_due", lambda *_: None)  # The flush takes a long time.
        limit_load(root, maximum)
        fleet.advance(seconds=5)
        waiting_s = int(time.time()) - 1

        node = root.node("edge")
        assert not node.HasField("last_known_time")
        assert node.drift.gauge_time == node.gauge_time
        [listed_node] = root.api.ListNodes(ListNodesRequest(view=NODE_VIEW_BASIC)).nodes
        assert listed_node.drift.gauge_time == node.gauge_time
        assert "IN_SPEC (gauges " in root.ctl("get nodes").out
        assert "in spec</span> (gauges " in console_page(fleet, "/nodes/edge").text
        assert root.node_ids("drift.state = UNKNOWN AND compliance = UNKNOWN AND health = OK")
        assert (count_unknown(root), count_unknown(site.zone)) == ((1, 1), (0, 0))
        if restarts:
            site.zone.restart()
    fleet.advance(seconds=30)

    assert not root.node("edge").drift.HasField("gauge_time")
    assert root.node_ids(f"drift.state = {state}") == ["edge"]
    assert count_unknown(root) == (0, 0)
    for time_s, past_state in ((waiting_s, "UNKNOWN"), (int(time.time()) - 1, state)):
        request = ListNodesRequest(filter=f"drift.state = {past_state}")
        request.as_of_time.FromSeconds(time_s)
        assert root.api.ListNodes(request).nodes


def test_filters_in_the_zone_use_the_held_battery_charge(fleet: Fleet, site: GaugeSite) -> None:
    for load, battery_pct in ((3, 90), (4, 50)):
        site.node.hardware.battery_pct = battery_pct
        site.set_load(load)
    assert site.zone.node_ids("battery = 50") == fleet.root.node_ids("battery = 90") == ["edge"]

    site.node.hardware.battery_pct = 10
    site.set_load(5)
    assert fleet.root.attention("NODE_BATTERY_LOW")


def test_a_held_gauge_follows_a_site_move(fleet: Fleet, site: GaugeSite) -> None:
    region = fleet.add_controller("region", level="regional")
    site.node.stop()
    fleet.root.ctl("federation move zone --new-parent region --as moved")
    fleet.advance(seconds=15)
    assert get_load(region) == get_load(fleet.root) == 2


def test_a_held_gauge_follows_a_live_node_into_a_stricter_domain(fleet: Fleet, site: GaugeSite) -> None:
    root = fleet.root
    site.zone.ctl("create domain cell --parent zone")
    limit_load(site.zone, 1, domain="cell")
    fleet.advance(seconds=5)
    gauge_time = site.zone.node("edge").gauge_time

    root.ctl("set placement edge --domain cell")

    assert root.node_ids("drift.state = IN_SPEC") == []
    fleet.advance(seconds=5)
    node = root.node("edge")
    assert (node.drift.state, node.gauge_time) == (DRIFT_STATE_DRIFTING, gauge_time)
    assert_log_verifies(site.zone)


def test_a_node_that_the_parent_moves_is_never_in_spec_by_an_outdated_gauge(fleet: Fleet, site: GaugeSite) -> None:
    root = fleet.root
    site.zone.ctl("create domain cell --parent zone")
    limit_load(site.zone, 1, domain="cell")
    root.ctl("federation transfer-authority zone --reason drill --wait --to", root.id)
    fleet.advance(seconds=5)
    assert get_load(root) == 1

    root.ctl("set placement edge --domain cell")

    for _ in range(50):
        for controller in (root, site.zone):
            assert controller.node_ids("drift.state = IN_SPEC", domain="cell") == []
        fleet.advance(seconds=0.1)
    assert root.node_ids("drift.state = DRIFTING AND mode = LIVE") == ["edge"]


def test_a_node_that_the_parent_moves_keeps_its_published_gauge_until_it_reports_again(
    fleet: Fleet, site: GaugeSite
) -> None:
    root = fleet.root
    site.zone.ctl("create domain cell --parent zone")
    root.ctl("federation transfer-authority zone --reason drill --wait --to", root.id)
    gauge_time = root.node("edge").gauge_time
    site.node.stop()
    fleet.advance(seconds=3)
    root.ctl("set placement edge --domain cell")
    fleet.advance(seconds=5)
    site.skip(HOUR_S)
    assert (get_load(root), root.node("edge").gauge_time) == (1, gauge_time)

    site.node.start()
    fleet.advance(seconds=30)
    assert get_load(site.zone) == get_load(root) == 2


def test_a_held_gauge_is_published_before_a_later_inventory(fleet: Fleet, site: GaugeSite) -> None:
    site.node.hardware.replace_board("new")
    site.skip(DEFAULT_REPORT_INTERVAL_S)
    assert fleet.root.node("edge").inventory.hardware.serial == "new"
    assert get_load(fleet.root) == 2


def test_a_bundle_has_the_latest_gauges(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    island = fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    GaugeSite(fleet, monkeypatch, island)
    assert "local_report" in island.node("edge").observations.last_event_ref

    island.send_bundle(fleet.root)

    assert get_load(fleet.root) == 2
