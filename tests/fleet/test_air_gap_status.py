"""An air gap is shown as normal operation until its sync is overdue, and its last known values are labelled."""

import re
import time
from datetime import datetime, timedelta
from typing import Any
from unittest import mock

import pytest

from controller.replica.replica import Replica
from federation.events.identifiers import Lane
from federation.sync.outbox import Outbox
from souverix.v1 import advice_pb2, job_pb2, outage_pb2, rollout_pb2
from tests.fleet.console import console_page
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.sites import Sites, Strategy
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas
from tests.unit.controller.telemetry.recorded import RecordingTelemetry

DAY_S = 86_400


@pytest.fixture
def island(fleet: Fleet) -> Controller:
    """A site below the root with one healthy node, after a round trip."""
    return add_site(fleet, fleet.root)


def add_site(fleet: Fleet, parent: Controller) -> Controller:
    site = fleet.add_air_gapped_controller("island", parent)
    parent.send_bundle(site)
    fleet.add_node("pump-1", site)
    site.send_bundle(parent)
    fleet.advance(seconds=15)
    return site


def skip_days(fleet: Fleet, days: float) -> None:
    fleet.clock.block(seconds=days * DAY_S)
    fleet.advance(seconds=2 * RECONNECT_TIME_S)


def headline(controller: Controller) -> str:
    return controller.ctl("describe domain island").out.splitlines()[0]


def page_text(fleet: Fleet, path: str) -> str:
    return " ".join(re.sub(r"<[^>]+>", "", console_page(fleet, path).text).split())


def list_unplanned_outages(controller: Controller) -> list[outage_pb2.Outage]:
    request = outage_pb2.ListOutagesRequest(name="domains/island", unplanned=True)
    return list(controller.api.ListOutages(request).outages)


def get_lifetime(command: Any) -> timedelta:
    issued, expires = (datetime.fromisoformat(command[key]) for key in ("issueTime", "expireTime"))
    return expires - issued


def test_every_level_says_what_it_knows(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    island = add_site(fleet, region)
    root.ctl("create policy global/ntp --config app:server=a --yes")
    fleet.advance(seconds=3)
    region.send_bundle(island)
    skip_days(fleet, 2)

    root.ctl("create policy global/sip --config app:port=1 --yes")
    root.ctl("set policy global/sip --config app:port=2 --yes")
    region.ctl("command ping pump-1")
    region.ctl("create role-binding island --role viewer --member user:vera")
    root.ctl("create node elsewhere --domain global")
    island.ctl("label node pump-1 room=a")
    fleet.advance(seconds=3)

    assert headline(region) == (
        "Air-gapped. Last bundle written 2d ago: 1 of 1 node healthy. "
        "3 changes waiting, 1 exported and not yet confirmed."
    )
    assert headline(root) == (
        "Air-gapped. Last data written 2d ago: 1 of 1 node healthy. "
        "Waiting changes are unknown here; ask the leader of region-control."
    )
    assert headline(island) == "Air-gapped. Last bundle from region written 2d ago. 1 change waiting."
    assert re.search(r"AIR_GAPPED .* 3 waiting, 1 exported", region.ctl("get peers").out)
    assert re.search(r"island .* unknown +air-gapped", root.ctl("get domains").out)

    region.send_bundle(island)
    island.send_bundle(region)
    assert headline(region).endswith("No changes waiting.")
    assert headline(island).endswith("No changes waiting, 1 exported and not yet confirmed.")


def test_last_known_values_are_labelled_and_not_counted_as_live(fleet: Fleet, island: Controller) -> None:
    root = fleet.root
    fleet.add_node("pump-2", island).stop()
    fleet.advance(seconds=30)
    island.send_bundle(root)
    fleet.advance(seconds=60)

    assert "1 of 2 nodes healthy" in headline(root)
    assert not root.node_ids("mode = LIVE OR health = OK")
    assert "was LIVE 1m ago" in root.ctl("get nodes").out
    assert root.ctl("get policies").err.startswith("as of 1m ago (waiting for the next sync with island)\n")

    page = page_text(fleet, "/domains/island")
    assert "Air-gapped. Last bundle written 1m ago: 1 of 2 nodes healthy. No changes waiting." in page
    assert "healthy at last sync 1" in page
    assert "Sync debt" not in page
    assert page.partition("Connectivity and health")[0].count("1m ago") == 1
    for text in (root.ctl("get nodes --domain island").out, page_text(fleet, "/domains/island/nodes")):
        assert len(re.findall(r"\b1m\b", text)) == 2  # Once for each node.
    for path in ("", "domains/island", "?selected=domains/island", "nodes/pump-1"):
        assert 'class="alert"' not in console_page(fleet, f"/{path}").text
        assert "air-gapped" in page_text(fleet, f"/{path}").lower()
    assert "No unplanned outages" in page_text(fleet, "/domains/global/outages")
    outages_page = page_text(fleet, "/domains/island/outages")
    assert "This is not an outage" in outages_page
    assert "Incomplete" not in outages_page
    assert "appear after the next sync" in outages_page
    assert " behind, " not in root.ctl("federation status").out + island.ctl("federation status").out
    assert "air-gapped, as of 1m ago" in page_text(fleet, "/domains/global")
    assert "On schedule: island (data from 1m ago)" in page_text(fleet, "/domains/global/policies")


def test_it_is_an_outage_only_while_the_sync_is_overdue(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    island = add_site(fleet, region)
    region.ctl("set authority island --sync manual --sync-frequency 1d")
    region.send_bundle(island)

    def assert_overdue(*, is_overdue: bool) -> None:
        for controller in (root, region, island):
            assert ("overdue" in headline(controller)) == is_overdue, controller.name
            assert bool(list_unplanned_outages(controller)) == is_overdue, controller.name
        for controller in (root, region):
            assert bool(controller.attention("CONTROLLER_DISCONNECTED")) == is_overdue

    skip_days(fleet, 1.5)
    assert_overdue(is_overdue=False)
    skip_days(fleet, 1)
    assert_overdue(is_overdue=True)
    assert "sync is overdue by 12h" in region.ctl("get peers").out
    assert "sync is overdue by 12h" in page_text(fleet, "/domains/island")

    island.send_bundle(region)
    region.send_bundle(island)
    fleet.advance(seconds=5)
    assert_overdue(is_overdue=False)


def test_the_bundle_of_an_idle_site_is_dated_by_its_export(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    island = add_site(fleet, region)
    fleet.advance(seconds=130)

    island.send_bundle(region)
    fleet.advance(seconds=3)

    assert re.search(r"Last data written \ds ago", headline(fleet.root))


def test_a_failed_link_before_the_air_gap_is_not_hidden(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    add_site(fleet, region)

    fleet.partition(region)
    fleet.advance(seconds=30)

    assert "airGap" not in fleet.root.ctl("get domain island -o json").json["domain"]


def test_a_command_outlives_the_trip_only_at_the_site(fleet: Fleet, island: Controller) -> None:
    root, offline = fleet.root, fleet.add_node("edge-1")
    offline.stop()
    issued = root.ctl("command ping pump-1 edge-1 -o json")
    command = issued.json["command"]
    assert get_lifetime(command) == timedelta(days=14, minutes=5)
    assert "outage" not in issued.err

    skip_days(fleet, 2)
    root.send_bundle(island)
    fleet.advance(seconds=5)
    island.send_bundle(root)
    result = root.ctl("get command", command["id"], "-o", "json").json["command"]
    assert result["deliveries"] == {"succeeded": 1, "expired": 1}

    root.ctl("set authority island --sync manual --sync-frequency 1d")
    for controller, days in ((root, 2), (island, 0)):
        command = controller.ctl("command ping pump-1 -o json").json["command"]
        assert get_lifetime(command) == timedelta(days=days, minutes=5)


@pytest.mark.usefixtures("island")
def test_the_default_deadline_of_a_job_allows_for_the_trip(fleet: Fleet) -> None:
    spec: dict[str, object] = {"action": {"ping": {}}}
    request = job_pb2.CreateJobRequest(domain="global", job_id="ping", spec=spec)

    job = fleet.root.api.CreateJob(request).job

    assert job.spec.ttl.ToTimedelta() == timedelta(days=21)


def test_a_rollout_that_a_site_has_completed_is_safe(sites: Sites) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    daemon = sites.add_node("i1", island)
    island.send_bundle(root)
    root.ctl("create policy island/sip --version sip=2.0 --soak-time 10s --yes")
    root.send_bundle(island)
    sites.wait_until(lambda: daemon.version == "2.0")
    sites.wait(60)
    island.send_bundle(root)
    sites.wait(3)

    request = rollout_pb2.ExplainRolloutRequest(name="domains/island/policies/sip")
    report = root.api.ExplainRollout(request)

    assert report.advice == advice_pb2.ADVICE_SAFE, report.reasons
    assert "the counts of air-gapped island are last known values" in report.reasons


def test_every_kind_of_change_is_counted_at_once(sites: Sites, island: Controller) -> None:
    root = sites.fleet.root
    sites.publish("2.0")
    root.send_bundle(island)
    island.send_bundle(root)
    assert headline(root).endswith("No changes waiting.")
    for count, command in enumerate(
        ("label artifact global/sip-2-0 tier=a", "label node pump-1 room=a", "command ping pump-1"), 1
    ):
        root.ctl(command)
        assert re.search(rf" {count} changes? waiting\.$", headline(root))


def test_the_status_survives_a_failover(fleet: Fleet, island: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    share_logs_between_replicas(monkeypatch)
    root = fleet.root
    root.ctl("command ping pump-1")
    root.send_bundle(island)
    root.ctl("label node pump-1 room=a")

    for controller in (root, island):
        with fail_over_to_standby(controller):
            fleet.advance(seconds=1)
    fleet.advance(seconds=60)

    assert headline(root) == (
        "Air-gapped. Last bundle written 1m ago: 1 of 1 node healthy. "
        "1 change waiting, 1 exported and not yet confirmed."
    )
    assert "Last bundle from global written 1m ago" in headline(island)


def test_changes_are_unknown_after_a_restore(fleet: Fleet, island: Controller) -> None:
    root = fleet.root
    root.ctl("command ping pump-1")
    backup = root.back_up()
    root.send_bundle(island)

    root.restore(backup)
    fleet.advance(seconds=15)

    assert headline(root).endswith("Waiting changes are unknown until the next export.")
    root.export_bundle(island)
    assert "No changes waiting, " in headline(root)


@pytest.mark.parametrize("restores", [1, 2])
def test_a_restored_site_confirms_no_node_until_it_has_recovered(fleet: Fleet, restores: int) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    island = add_site(fleet, region)
    backup, lost_node = island.back_up(), fleet.add_node("pump-2", island)
    island.send_bundle(region)
    confirmed_s = time.time()
    lost_node.stop()
    skip_days(fleet, 1)

    for _ in range(restores):
        island.restore(backup)
        fleet.advance(seconds=5)
        island.send_bundle(region)
    region.restart()
    fleet.advance(seconds=2 * RECONNECT_TIME_S)

    for controller in (root, region):
        assert confirmed_s - 60 < controller.node("pump-2").as_of_time.seconds <= confirmed_s
        assert "Last data written 24h ago: 2 of 2 nodes healthy" in headline(controller)

    during_recovery = {"seconds": int(time.time())}
    region.send_bundle(island)
    fleet.advance(seconds=30)
    island.send_bundle(region)
    fleet.advance(seconds=3)

    for controller in (root, region):
        assert controller.node("pump-2").as_of_time.seconds > time.time() - 60
        assert "1 of 2 nodes healthy" in headline(controller)
        past_node = controller.node("pump-2", as_of_time=during_recovery)
        assert confirmed_s - 60 < past_node.as_of_time.seconds <= confirmed_s


@pytest.mark.parametrize("imports_first", [False, True])
def test_a_confirmed_membership_confirms_no_lost_node(fleet: Fleet, island: Controller, imports_first: bool) -> None:
    root, backup, lost_node = fleet.root, island.back_up(), fleet.add_node("pump-2", island)
    island.send_bundle(root)
    confirmed_s = time.time()
    lost_node.stop()
    skip_days(fleet, 1)
    island.restore(backup)
    fleet.advance(seconds=5)
    island.confirm_membership()
    if imports_first:
        root.send_bundle(island, code=None)

    island.send_bundle(root)
    assert root.node("pump-2").last_known_time.seconds <= confirmed_s

    root.send_bundle(island)
    fleet.advance(seconds=30)
    island.send_bundle(root)
    assert root.node("pump-2").as_of_time.seconds > time.time() - 60
    assert "1 of 2 nodes healthy" in headline(root)


def test_a_link_that_became_manual_is_calm(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    root, island, telemetry = fleet.root, fleet.add_controller("island"), RecordingTelemetry()
    root.ctl("set authority island --sync manual")
    fleet.advance(seconds=30)
    root.ctl("create policy global/sip --config app:port=1 --yes")
    # The site closed the session without acknowledging its new mode, so the next bundle carries that too.
    assert headline(root).endswith(" 2 changes waiting.")

    monkeypatch.setattr("controller.app.start_telemetry", lambda _: telemetry)
    root.restart()
    fleet.advance(seconds=20)

    assert list(telemetry.gauges["souverix.sync.air_gapped"]()) == [(1, "island-control")]
    assert headline(root).endswith("unknown until the next export.")
    island.send_bundle(root)
    assert headline(root).endswith(" 1 change waiting.")


@pytest.mark.parametrize("strategy", [None, {"soakTime": "10s"}], ids=["unstaged", "staged"])
def test_a_release_that_was_not_carried_is_not_drift(sites: Sites, strategy: Strategy | None) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    sites.add_node("n1")
    daemon = sites.add_node("i1", island)
    island.send_bundle(root)

    for version in ("2.0", "3.0"):
        sites.push(version, strategy)
        for seconds in (3, 60):  # A staged revision is first withheld, and then stable.
            sites.wait(seconds)
            assert root.node_ids("drift.state = OUT_OF_DATE", domain="island") == ["i1"]
            assert not root.attention("NODE_DRIFT", domain="island")
        root.send_bundle(island)
        sites.wait(60)
        island.send_bundle(root)

    daemon.version = "1.0"
    sites.wait_until(lambda: island.attention("NODE_DRIFT"), step_s=10)
    island.send_bundle(root)
    sites.wait(3)
    assert root.attention("NODE_DRIFT", domain="island")


def test_a_deadline_after_the_last_bundle_raises_no_alert(fleet: Fleet, island: Controller) -> None:
    island.ctl("set lifecycle pump-1 enter-maintenance --duration 1h --reason service")
    island.send_bundle(fleet.root)

    skip_days(fleet, 1)

    assert not fleet.root.attention("MAINTENANCE_OVERDUE")
    fleet.root.ctl("set authority island --sync manual --sync-frequency 1h")
    assert fleet.root.attention("MAINTENANCE_OVERDUE")


def test_autonomy_is_restricted_after_two_weeks_without_a_sync_frequency(fleet: Fleet) -> None:
    site = fleet.add_air_gapped_controller("site")
    fleet.root.ctl("set authority site --autonomy isolated")
    fleet.root.send_bundle(site)

    for days, is_restricted in ((13, False), (2, True)):
        site.stop()
        fleet.clock.block(seconds=days * DAY_S)
        site.start()
        fleet.advance(seconds=5)
        site.issue_admin_certificate()
        output = site.ctl(f"create policy site/after-{days} --config app:port=1 --yes", code=4 if is_restricted else 0)
        assert ("AUTONOMY_INSUFFICIENT" in output.err) == is_restricted


def test_a_bundle_does_not_confirm_nodes_while_their_reports_are_paused(fleet: Fleet, island: Controller) -> None:
    def get_age_s() -> float:
        return time.time() - fleet.root.node("pump-1").last_known_time.seconds

    with mock.patch.object(Replica, "is_stalled", property(lambda replica: replica.state.controller == island.id)):
        fleet.advance(seconds=60)
        island.send_bundle(fleet.root)
        assert 60 <= get_age_s() < 70

    island.send_bundle(fleet.root)
    assert get_age_s() < 10


def test_a_report_from_a_restored_site_is_not_dated_before_the_restore(fleet: Fleet, island: Controller) -> None:
    root, backup, pump = fleet.root, island.back_up(), fleet.hosts[-1]
    skip_days(fleet, 1)
    restored_s = int(time.time())
    island.restore(backup)
    pump.hardware.battery_pct = 5
    fleet.advance(seconds=2 * RECONNECT_TIME_S)
    island.send_bundle(root)
    fleet.advance(seconds=3)

    node = root.node("pump-1")
    assert node.actual_state.runtime.battery_pct == 5
    assert node.as_of_time.seconds < restored_s <= node.last_known_time.seconds
    assert root.node_ids("drift.stale_by < 1h") == ["pump-1"]


def test_a_sync_does_not_confirm_the_nodes_behind_a_further_air_gap(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    fleet.add_node("n1", region)
    add_site(fleet, region)
    root.ctl("set authority region --sync manual")
    fleet.advance(seconds=30)

    assert "1 of 2 nodes healthy" in root.ctl("describe domain region").out
    assert "1 of 1 node healthy" in headline(root)


def test_a_connection_at_a_restored_site_is_not_dated_before_the_restore(fleet: Fleet, island: Controller) -> None:
    root, pump = fleet.root, fleet.hosts[-1]
    pump.stop()
    fleet.advance(seconds=30)
    backup = island.back_up()
    skip_days(fleet, 1)
    restored_s = int(time.time())
    island.restore(backup)
    pump.start()
    fleet.advance(seconds=2 * RECONNECT_TIME_S)
    island.send_bundle(root)
    fleet.advance(seconds=3)

    node = root.node("pump-1")
    assert node.as_of_time.seconds < restored_s <= node.connectivity.unreachable_since_time.seconds
    assert restored_s <= node.last_known_time.seconds
    assert re.search(r"was LIVE \S+[sm] ago", root.ctl("get nodes").out)


def test_the_session_that_makes_a_link_manual_does_not_confirm_the_parents_nodes(fleet: Fleet) -> None:
    root, pump, zone = fleet.root, fleet.add_node("pump-1"), fleet.add_controller("zone")
    fleet.partition(zone)
    fleet.advance(seconds=60)
    backlog_s = time.time()
    fleet.record_reports(pump, count=1)
    root.ctl("set authority zone --sync manual")

    # The new mode overtakes the backlog, and closes the session.
    get_send_limit = Outbox._send_limit  # noqa: SLF001 holds back all lanes but one
    with mock.patch.object(
        Outbox, "_send_limit", lambda self, stream: get_send_limit(self, stream) if stream.lane is Lane.CONTROL else 0
    ):
        fleet.heal(zone)
        fleet.advance(seconds=RECONNECT_TIME_S)

    node = zone.node("pump-1")
    assert "Air-gapped" in zone.ctl("describe domain zone").out
    assert node.actual_state.runtime.battery_pct != pump.hardware.battery_pct
    assert 0 < node.last_known_time.seconds < backlog_s


def test_a_bundle_from_the_parent_dates_all_ancestors(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    fleet.add_node("n1", root)
    fleet.add_node("n2", region)
    island = add_site(fleet, region)
    fleet.advance(seconds=60)
    write_s = int(time.time())
    root.ctl("create role-binding global --role viewer --member user:vera")
    region.ctl("create role-binding region --role viewer --member user:vera")
    fleet.advance(seconds=3)

    region.send_bundle(island)

    island.admin = root.admin  # The local administrator cannot read upstream nodes.
    assert island.node("n1").as_of_time.seconds >= write_s
    assert island.node("n2").as_of_time.seconds >= write_s


def test_a_command_result_is_waiting_until_it_is_exported(fleet: Fleet, island: Controller) -> None:
    fleet.root.ctl("command ping pump-1")
    fleet.root.send_bundle(island)
    fleet.advance(seconds=5)

    assert headline(island).endswith("Reports or other automatic events waiting.")
    assert "automatic events waiting, 0 exported" in island.ctl("get peers").out
    island.send_bundle(fleet.root)
    assert headline(island).endswith("No changes waiting.")


def test_the_release_of_a_withheld_revision_is_waiting(sites: Sites, island: Controller) -> None:
    root = sites.fleet.root
    sites.add_node("n1")
    sites.push("2.0", {"soakTime": "60s"})
    sites.wait(5)
    root.send_bundle(island)
    assert "No changes waiting" in headline(root)

    sites.wait(120)

    assert "automatic events waiting" in headline(root)
