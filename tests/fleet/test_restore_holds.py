"""A controller that has lost writes does not undo them on its nodes."""

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.fleet import theft
from tests.fleet.fleet import Controller
from tests.fleet.replacement import destroy, replacement_token
from tests.fleet.replication import restore_snapshot, take_snapshot
from tests.fleet.sites import Daemon, Sites, format_window

ONE_BY_ONE = {"maxUnavailable": 1, "soakTime": "10s"}


def list_holds(controller: Controller, node: str) -> list[str]:
    """Returns the explanation of each held component of a node."""
    drift: dict[str, Any] = controller.ctl(f"get node {node} -o json").json["node"]["drift"]
    return [delay["message"] for delay in drift.get("delays", []) if delay["reason"] == "DELAY_REASON_HELD"]


def count_restarts(daemons: Sequence[Daemon]) -> int:
    return sum(len(daemon.restarts) for daemon in daemons)


def roll_out(sites: Sites, daemons: Sequence[Daemon], version: str, site: Controller | None = None) -> None:
    """Rolls out a version, and carries it to `site` if that is air-gapped."""
    sites.push(version, ONE_BY_ONE)
    sites.wait(20)
    if site is not None:
        sites.fleet.root.send_bundle(site)
    sites.wait_until(lambda: all(daemon.version == version for daemon in daemons))
    sites.wait(40)


def add_site(sites: Sites, *names: str) -> tuple[Controller, list[Daemon]]:
    """Adds an air-gapped site whose nodes run version 1.0."""
    site = sites.fleet.add_air_gapped_controller("zone")
    sites.fleet.root.send_bundle(site)
    daemons = [sites.add_node(name, site) for name in names]
    site.send_bundle(sites.fleet.root)
    roll_out(sites, daemons, "1.0", site)
    return site, daemons


@pytest.mark.parametrize("is_air_gapped", [False, True], ids=["partitioned", "air-gapped"])
def test_a_restored_zone_holds_its_nodes_until_it_has_caught_up(sites: Sites, is_air_gapped: bool) -> None:
    fleet = sites.fleet
    zone = fleet.add_air_gapped_controller("zone") if is_air_gapped else fleet.add_controller("zone")
    site = zone if is_air_gapped else None
    if site:
        fleet.root.send_bundle(site)
    daemons = [sites.add_node(name, zone) for name in ("n1", "n2")]
    if site:
        site.send_bundle(fleet.root)
    roll_out(sites, daemons, "1.0", site)
    backup = zone.back_up()
    roll_out(sites, daemons, "2.0", site)
    restarts = count_restarts(daemons)

    fleet.partition(zone)
    zone.restore(backup)
    sites.wait(100)
    assert count_restarts(daemons) == restarts
    [reason] = list_holds(zone, "n1")
    assert reason.endswith("lifting the hold would change sip from version 2.0 to 1.0")
    assert zone.ctl("get node n1 -o json").json["node"]["drift"]["state"] == "DRIFT_STATE_OUT_OF_DATE"
    assert "sip is held" in zone.ctl("describe node n1 --summary").out

    if site:
        fleet.root.send_bundle(site, "--full")
    else:
        fleet.heal(zone)
    sites.wait_until(lambda: not (list_holds(zone, "n1") or list_holds(zone, "n2")), step_s=10)
    sites.wait(60)
    assert count_restarts(daemons) == restarts
    roll_out(sites, daemons, "3.0", site)


def test_a_hold_lasts_until_an_administrator_lifts_it(sites: Sites) -> None:
    """The root has no peer that could return anything. Its backup contains a repair that was waiting for a node."""
    fleet, root = sites.fleet, sites.fleet.root
    daemons = first, second = sites.add_pair("oslo")
    operator = fleet.add_user("olga", "operator")
    sites.ctl("set domain global --redundancy-label pair --drift-correction correct --yes")
    roll_out(sites, daemons, "1.0")
    first.host.stop()
    sites.ctl("command apply-desired --ttl 1d", first.name)
    backup = root.back_up()
    first.host.start()
    roll_out(sites, daemons, "2.0")
    restarts = count_restarts(daemons)

    root.restore(backup)
    sites.wait(60)
    backup_with_hold = root.back_up()
    sites.ctl("federation confirm-membership --reason restored --yes", root.restore_proof_option())
    root.stop()
    root.start()
    sites.ctl("command refresh-inventory --domain global")
    sites.wait(60)
    root.restore(backup_with_hold)
    new_daemon = sites.add_node("new")
    sites.wait(90)
    assert count_restarts(daemons) == restarts
    assert not list_holds(root, new_daemon.name)
    assert sites.get_state() != "COMPLETED"
    assert "sip is held" in sites.ctl("rollout status global/sip", code=None).out
    assert "sip is held" in sites.ctl("describe node", first.name).out
    (item,) = root.attention("NODES_HELD")
    assert "would change sip from version 2.0 to 1.0 on 2 nodes" in item.cause
    assert item.next_step.startswith("souverixctl describe node oslo-")
    assert not root.attention("COMPONENT_GUARDED")
    sites.commit("1.5", ONE_BY_ONE)
    plan = sites.ctl("diff -f", sites.file, code=None)
    assert "sip is held" in plan.out + plan.err

    lift = "command apply-desired --domain global --lift-hold"
    assert "domain-admin" in root.ctl(lift, "--yes", user=operator, code=None).err
    unconfirmed = root.ctl(lift, code=None)
    assert "lifting the hold changes sip from version 2.0 to 1.0" in unconfirmed.err
    assert "add --yes to confirm" in unconfirmed.err
    sites.ctl("set domain global --yes --maintenance-window", format_window(3, 120))
    assert "issued to 2 nodes" in sites.ctl(lift, "--yes", "--ttl=1h").out
    sites.wait(100)
    assert count_restarts(daemons) == restarts
    assert sites.measure_outage_s(first, second, seconds=200) == 0
    assert [daemon.version for daemon in daemons] == ["1.0", "1.0"]
    assert "lift_hold" in sites.ctl("get audit -o json").out.replace("liftHold", "lift_hold")
    assert sites.get_state() == "COMPLETED"
    assert not root.attention("NODES_HELD")
    assert "none of the selected nodes is known to be held" in root.ctl(lift, "--yes", code=None).err


def test_a_partial_catch_up_changes_nothing(sites: Sites) -> None:
    fleet = sites.fleet
    site = fleet.add_air_gapped_controller("zone")
    fleet.root.send_bundle(site)
    daemons = [sites.add_node("n1", site)]
    site.send_bundle(fleet.root)
    roll_out(sites, daemons, "1.0", site)
    backup = site.back_up()
    roll_out(sites, daemons, "2.0", site)
    bundle_with_version_2 = fleet.root.export_bundle(site, "--full")
    roll_out(sites, daemons, "3.0", site)

    site.restore(backup)
    sites.wait(60)
    site.ctl("bundle import --yes", *bundle_with_version_2)
    sites.wait(120)
    assert list_holds(site, "n1")
    site.send_bundle(fleet.root)
    assert list_holds(fleet.root, "n1")

    site.ctl("set desired-state n1 --version sip=3.0")
    sites.wait(60)
    assert not list_holds(site, "n1")
    assert daemons[0].versions[-2:] == ["2.0", "3.0"]


def test_a_site_whose_policy_has_moved_on_leaves_its_hold_and_updates_one_node_at_a_time(sites: Sites) -> None:
    """The parent has never heard that the site installed 2.0, so it cannot return those pins."""
    fleet = sites.fleet
    site = fleet.add_air_gapped_controller("zone")
    fleet.root.send_bundle(site)
    daemons = first, second = [sites.add_node(name, site) for name in ("n1", "n2")]
    site.send_bundle(fleet.root)
    roll_out(sites, daemons, "1.0", site)
    backup = site.back_up()
    roll_out(sites, daemons, "2.0", site)
    sites.push("3.0", ONE_BY_ONE)
    site.restore(backup)
    sites.wait_until(lambda: list_holds(site, "n1") and list_holds(site, "n2"), step_s=10)

    fleet.root.send_bundle(site, "--full")

    assert sites.measure_outage_s(first, second, seconds=120) == 0
    assert [daemon.versions for daemon in daemons] == [["2.0", "3.0"]] * 2


def test_catching_up_after_a_lifted_hold_is_not_a_failure(sites: Sites) -> None:
    fleet = sites.fleet
    site = fleet.add_air_gapped_controller("zone")
    fleet.root.send_bundle(site)
    daemons = lifted, held = [sites.add_node(name, site) for name in ("n1", "n2")]
    site.send_bundle(fleet.root)
    roll_out(sites, daemons, "1.0", site)
    backup = site.back_up()
    roll_out(sites, daemons, "2.0", site)
    site.send_bundle(fleet.root)

    site.restore(backup)
    sites.wait(60)
    (item,) = site.attention("NODES_HELD")
    assert "export a bundle with --full at its parent" in item.cause
    site.ctl("command apply-desired --lift-hold --yes", lifted.name)
    sites.wait_until(lambda: lifted.version == "1.0")
    sites.wait(30)
    fleet.root.send_bundle(site, "--full")
    sites.wait(60)
    assert (lifted.versions, held.versions) == (["2.0", "1.0", "2.0"], ["2.0"])
    assert "COMPLETED" in site.ctl("rollout status global/sip", code=None).out


def test_a_rebuilt_zone_holds_a_change_that_never_reached_its_parent(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    daemon = sites.add_node("n1", zone)
    zone.ctl("set desired-state n1 --version sip=2.0")
    sites.wait(60)
    sites.fleet.partition(zone)
    zone.ctl("set desired-state n1 --version sip=3.0")
    sites.wait(60)
    destroy(zone)
    sites.fleet.heal(zone)
    zone.install("join", replacement_token(zone))
    zone.start()
    sites.wait_until(lambda: list_holds(sites.fleet.root, "n1"), step_s=20)
    sites.wait(30)
    assert daemon.versions == ["2.0", "3.0"]


@pytest.mark.parametrize("is_root", [False, True], ids=["void-since", "replace-keys"])
def test_the_changes_of_a_thief_are_undone(sites: Sites, is_root: bool) -> None:
    fleet = sites.fleet
    stolen = fleet.root if is_root else fleet.add_controller("zone")
    daemon = sites.add_node("n1", stolen)
    stolen.ctl("set desired-state n1 --version sip=2.0")
    sites.wait(60)
    backup, theft_time = fleet.root.back_up(), datetime.fromtimestamp(time.time(), UTC).isoformat()
    sites.wait(5)
    stolen.ctl("set desired-state n1 --version sip=6.6")
    sites.wait(60)
    if is_root:
        theft.replace_root(fleet, backup)
    else:
        sites.ctl(f"federation revoke-controller {stolen.id} --reason stolen --void-since", theft_time)
        theft.rebuild(fleet, stolen)
    sites.wait_until(lambda: daemon.versions == ["2.0", "6.6", "2.0"], step_s=10)


@pytest.mark.parametrize("is_root", [False, True], ids=["void-since", "replace-keys"])
def test_a_replacement_that_is_restored_later_holds_its_nodes(sites: Sites, is_root: bool) -> None:
    """The thief has changed nothing, so the node's last report in the backup is from before the void."""
    fleet = sites.fleet
    controller = fleet.root if is_root else fleet.add_controller("zone")
    daemon = sites.add_node("n1", controller)
    controller.ctl("set desired-state n1 --version sip=2.0")
    sites.wait(60)
    if is_root:
        theft.replace_root(fleet, controller.back_up())
    else:
        theft_time = datetime.fromtimestamp(time.time(), UTC).isoformat()
        sites.ctl(f"federation revoke-controller {controller.id} --reason stolen --void-since", theft_time)
        theft.rebuild(fleet, controller)
        fleet.partition(controller)
    backup = controller.back_up()
    controller.ctl("set desired-state n1 --version sip=3.0")
    sites.wait_until(lambda: daemon.version == "3.0")
    sites.wait(30)

    controller.restore(backup)
    sites.wait(90)

    assert daemon.versions == ["2.0", "3.0"]
    assert list_holds(controller, "n1")


@pytest.mark.parametrize(
    ("version", "versions", "state"),
    [("2.0", [["2.0"], ["2.0"]], "TAIL"), ("2.0-bad", [["2.0-bad", "1.0"], []], "PAUSED")],
    ids=["success", "failure"],
)
def test_other_components_of_a_held_node_are_rolled_out_as_usual(
    sites: Sites, version: str, versions: list[list[str]], state: str
) -> None:
    root = sites.fleet.root
    daemons = [sites.add_node(name) for name in ("n1", "n2")]
    exporters = [sites.add_exporter(daemon) for daemon in daemons]
    sites.start(ONE_BY_ONE | {"waves": [{"name": "canary", "nodeFilter": "id = n1"}]})
    backup = root.back_up()
    roll_out(sites, daemons, "2.0")
    root.restore(backup)
    sites.wait_until(lambda: list_holds(root, "n1") and list_holds(root, "n2"), step_s=10)

    sites.ctl(f"set policy global/sip --yes --version exporter={version}")
    for _ in range(30):
        sites.wait(5)
        assert sites.get_state() != "COMPLETED"
    assert [exporter.versions for exporter in exporters] == versions
    assert sites.get_state() == state


def test_a_step_whose_result_was_lost_does_not_time_out_at_the_restore(sites: Sites) -> None:
    daemon = sites.add_node("n1")
    strategy = ONE_BY_ONE | {"onFailure": "abort", "nodeTimeout": "120s"}
    sites.start(strategy)
    sites.push("2.0", strategy)
    sites.wait_until(lambda: daemon.restarts)
    backup = sites.fleet.root.back_up()
    sites.wait(200)
    daemon.host.stop()
    sites.fleet.root.restore(backup)
    sites.wait(30)
    daemon.host.start()
    sites.wait(60)
    assert daemon.versions == ["2.0"]
    assert sites.get_state() == "PAUSED", "a restored master-of-record pauses its rollouts, but must not abort them"


def test_a_disk_rollback_that_is_detected_after_the_agent_has_connected_holds_the_node(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    daemon = sites.add_node("n1", zone)
    snapshot = take_snapshot(zone)
    zone.ctl("set desired-state n1 --version sip=2.0")
    sites.wait(60)
    sites.fleet.partition(zone)
    zone.ctl("set desired-state n1 --version sip=3.0")
    sites.wait(60)
    restore_snapshot(zone, snapshot)
    sites.wait(5)
    sites.fleet.heal(zone)
    sites.wait(60)
    assert daemon.versions == ["2.0", "3.0"]
    assert list_holds(zone, "n1")


def test_the_hold_of_a_node_without_assigned_components_can_be_lifted(sites: Sites) -> None:
    root, daemon = sites.fleet.root, sites.add_node("n1")
    backup = root.back_up()
    roll_out(sites, [daemon], "2.0")
    root.restore(backup)
    sites.wait_until(lambda: list_holds(root, "n1"), step_s=10)
    assert "SUCCEEDED" in sites.ctl("command apply-desired n1 --lift-hold --yes --wait").out
    assert (list_holds(root, "n1"), daemon.versions) == ([], ["2.0"])


def test_an_import_preview_does_not_guess_what_happens_to_held_or_silent_nodes(sites: Sites) -> None:
    site, daemons = add_site(sites, "n1", "n2")
    backup = site.back_up()
    roll_out(sites, daemons, "2.0", site)
    sites.push("3.0", ONE_BY_ONE)
    sites.wait(20)
    bundle = sites.fleet.root.export_bundle(site, "--full")
    daemons[0].host.stop()
    site.restore(backup)
    sites.wait_until(lambda: list_holds(site, "n2"), step_s=10)

    preview = site.ctl("bundle import --dry-run", *bundle).out
    assert "sip may restart on 1 node: n1 (unknown, because no state has been reported since" in preview
    assert "restarts on" not in preview
    assert "1 node: sip is held after a restore" in preview
    assert "lifting" not in preview


def test_a_plan_tells_equivalent_nodes_apart_by_whether_they_have_reported(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    daemons = silent, _ = [sites.add_node(name, zone) for name in ("n1", "n2")]
    roll_out(sites, daemons, "2.0")
    backup = zone.back_up()
    silent.host.stop()
    zone.restore(backup)
    sites.wait(60)

    def plan() -> str:
        output = sites.ctl("set policy global/sip --version sip=1.0 --dry-run")
        return output.out + output.err

    text = plan()
    assert "sip may restart on 1 node: n1 (unknown" in text
    assert "sip restarts on 1 node: n2" in text
    assert "node n1: if unchanged since the controller lost writes, sip will be downgraded" in text
    assert "node n2: sip will be downgraded" in text

    silent.host.start()
    sites.wait(30)
    assert "sip restarts on 2 nodes" in plan()


def test_a_restored_site_reports_only_the_lost_payloads_that_it_needs(sites: Sites) -> None:
    root = sites.fleet.root
    site, daemons = add_site(sites, "n1")
    backup = site.back_up()
    for version in ("2.0", "3.0", "4.0", "5.0"):
        sites.publish(version)
        roll_out(sites, daemons, version, site)
        site.send_bundle(root)
    sites.wait(60)
    site.restore(backup)
    sites.wait(60)

    def list_missing() -> list[str]:
        sites.wait(60)
        return [item.resource.rpartition("/")[2] for item in site.attention("ARTIFACT_CONTENT_MISSING")]

    root.send_bundle(site, "--full", "--without-payload=all")
    missing = list_missing()
    assert "sip-5-0" in missing
    assert "sip-2-0" not in missing
    assert all("exported with --full" in item.cause for item in site.attention("ARTIFACT_CONTENT_MISSING"))

    root.send_bundle(site, "--full")
    assert not list_missing()

    sites.push("2.0", ONE_BY_ONE)
    sites.wait(20)
    root.send_bundle(site, "--without-payload=all")
    assert list_missing() == ["sip-2-0"]
    root.send_bundle(site, "--full")
    assert not list_missing()


def test_a_hold_is_explained_with_the_safe_remedy_first(sites: Sites) -> None:
    root = sites.fleet.root
    site, daemons = add_site(sites, "n1")
    backup = site.back_up()
    roll_out(sites, daemons, "2.0", site)
    advice = site.restore(backup).out
    sites.wait(60)

    [item] = site.attention("NODES_HELD")
    assert "are held" in advice
    assert item.next_step in advice
    assert item.next_step == "souverixctl bundle export --to zone --full --out DIR"
    assert "at its parent and import it at the site" in item.cause
    assert item.cause.index("--full") < item.cause.index("--lift-hold")

    heading, row = site.ctl("get overview zone").out.splitlines()[-2:]
    assert dict(zip(heading.split(), row.split(), strict=False))["OBJECTS"] == "1"

    rejection = site.ctl("command apply-desired n1 --wait", code=1).out
    assert "sip is held" in rejection
    assert "--lift-hold" in rejection
    assert daemons[0].versions == ["2.0"]

    site.send_bundle(root)
    sites.wait(40)
    [item] = root.attention("NODES_HELD")
    assert item.next_step == "souverixctl bundle export --to zone --full --out DIR"


def test_resume_says_that_a_rollout_was_not_paused(sites: Sites) -> None:
    sites.add_node("n1")
    sites.start(ONE_BY_ONE)
    assert "rollout global/sip was not paused" in sites.ctl("rollout resume global/sip").out

    sites.ctl("rollout pause global/sip")
    assert "rollout global/sip resumed" in sites.ctl("rollout resume global/sip").out
    assert "rollout global/sip was not paused" in sites.ctl("rollout resume global/sip").out
