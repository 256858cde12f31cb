"""A node is given only content that is wanted: no undone or outdated revision, and no frozen or held edit."""

import json
import time

import pytest

from souverix.node.main import main as souverix_node
from tests.fleet.backlogs import disconnect, sync_until_withdrawal, use_small_batches
from tests.fleet.fleet import Controller
from tests.fleet.runtime import run_command
from tests.fleet.sites import Daemon, Sites

ONE = {"maxUnavailable": 1, "soakTime": "10s"}
SLOW = {"maxUnavailable": 1, "soakTime": "120s"}
LAB_FIRST = ONE | {"waves": [{"nodeFilter": "id = lab"}]}


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    use_small_batches(monkeypatch)


def freeze(sites: Sites) -> None:
    days = (time.strftime("%Y-%m-%d", time.gmtime(time.time() + 86_400 * day)) for day in (-1, 2))
    sites.ctl("set domain global --yes --freeze", f"{'/'.join(days)} holidays")


def rejoin(daemon: Daemon, site: Controller) -> None:
    """Connects a node's agent to another controller, which may refuse it."""
    host = daemon.host
    token = site.create_token("--node", daemon.name)
    host.stop()
    host.upstream = site
    host.configure({"controllers": [site.address], "enrollment": [site.enrollment_address]})
    files = ("--config", host.settings_file, "--state-dir", host.data_dir)
    run_command(souverix_node, ("join", token, "--replace", *files), None)
    host.start()


def test_a_new_node_does_not_install_a_revision_that_is_being_undone(sites: Sites) -> None:
    lab = sites.add_node("lab")
    sites.start(LAB_FIRST)
    sites.push("2.0", LAB_FIRST)
    sites.wait_until(lambda: lab.version == "2.0" and sites.get_state() == "COMPLETED", step_s=10)
    lab.has_calls = True  # Keeps the undo in its first wave.
    sites.ctl("rollout undo global/sip --yes --reason '2.0 corrupts call records'")
    sites.wait(5)

    new = sites.add_node("new")  # Its image has version 1.0.
    sites.wait(30)

    assert "2.0" not in new.versions


def test_an_abort_does_not_bring_back_a_revision_that_was_being_undone(sites: Sites) -> None:
    lab, undone, busy = (sites.add_node(name) for name in ("lab", "n1", "n2"))
    strategy = LAB_FIRST | {"maxUnavailable": 2}
    sites.start(strategy)
    sites.push("2.0", strategy)
    sites.wait_until(lambda: busy.version == "2.0" and sites.get_state() == "COMPLETED", step_s=10)
    busy.has_calls = True  # Keeps the undo from becoming stable.
    sites.ctl("rollout undo global/sip --yes --reason '2.0 corrupts call records'")
    sites.wait_until(lambda: undone.version == "1.0")
    sites.wait(40)
    sites.ctl("set policy global/sip --version sip=3.0 --soak-time 120s --yes")
    sites.wait_until(lambda: lab.version == "3.0" and lab.is_up)

    sites.ctl("rollout abort global/sip")
    sites.wait(300)

    assert (lab.versions, undone.versions) == (["2.0", "1.0", "3.0", "1.0"], ["2.0", "1.0"])


def test_a_node_that_joins_a_site_with_an_older_policy_is_not_downgraded(sites: Sites) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    node = sites.add_node("n1", sites.fleet.add_controller("zone"))
    root.ctl("create policy global/sip --version sip=1.0 --yes")
    root.send_bundle(island)
    root.ctl("set policy global/sip --version sip=2.0 --yes")
    sites.wait_until(lambda: node.version == "2.0" and node.is_up)
    sites.wait(10)
    root.ctl("set placement n1 --domain island")

    rejoin(node, island)  # The machine arrives before the next bundle.
    sites.wait(60)

    assert "1.0" not in node.versions, f"the only policy declares 2.0, but the node ran {node.versions}"
    assert "may be newer than this controller's data" in island.ctl("describe node n1").out

    root.ctl("set policy global/sip --version sip=1.0 --yes")
    root.send_bundle(island)
    sites.wait_until(lambda: node.version == "1.0", timeout_s=30)


def test_a_node_keeps_its_newer_configuration_until_the_site_has_rolled_it_out(sites: Sites) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    node = sites.add_node("n1", sites.fleet.add_controller("zone"))
    sites.push("1.0", None, route="old")
    root.send_bundle(island)
    sites.wait(30)
    sites.push("1.0", ONE, route="new")
    sites.wait_until(lambda: sites.get_state() in ("TAIL", "COMPLETED"), step_s=10)
    node.restarts.clear()

    rejoin(node, island)
    sites.wait(30)
    root.send_bundle(island)
    sites.wait(70)

    assert not node.restarts
    assert "has arrived with" not in island.ctl("describe node n1").out


@pytest.mark.parametrize("cause", ["bundle", "empty bundle", "own policy", "override", "live link"])
def test_a_site_downgrades_a_node_from_elsewhere_on_purpose(sites: Sites, cause: str) -> None:
    """Only the node's former zone has declared version 2.0."""
    fleet = sites.fleet
    site = fleet.add_controller("site") if cause == "live link" else fleet.add_air_gapped_controller("site")
    node = sites.add_node("n1", zone := fleet.add_controller("zone"))
    fleet.root.ctl("create policy global/sip --version sip=1.0 --yes")
    if cause != "live link":
        fleet.root.send_bundle(site)
    sites.wait(5)
    zone.ctl("create policy zone/sip --version sip=2.0 --yes")
    sites.wait_until(lambda: node.version == "2.0" and node.is_up)
    if cause == "live link":
        fleet.root.ctl("set placement n1 --domain site")
        sites.wait(5)
    rejoin(node, site)
    sites.wait(20)
    assert node.version == ("1.0" if cause == "live link" else "2.0")

    if cause == "bundle":
        fleet.root.ctl("create policy global/other --node-tag other --version db=1.0 --yes")
        fleet.root.send_bundle(site)
    elif cause == "empty bundle":
        fleet.root.send_bundle(site)
    elif cause == "own policy":
        site.ctl("create policy site/sip --version sip=1.0 --yes")
    elif cause == "override":
        site.ctl("set desired-state n1 --version sip=1.0")

    sites.wait_until(lambda: node.version == "1.0", timeout_s=80, step_s=10)


def test_a_site_downgrades_a_newer_image(sites: Sites) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    root.ctl("create policy global/sip --version sip=0.9 --yes")
    root.send_bundle(island)
    sites.wait(5)

    node = sites.add_node("n1", island)

    sites.wait_until(lambda: node.version == "0.9", timeout_s=30)


def test_an_abort_during_a_freeze_delivers_only_the_rollback(sites: Sites) -> None:
    node = sites.add_node("n1")
    sites.start(ONE)
    sites.push("2.0", SLOW)
    sites.wait_until(lambda: node.version == "2.0" and node.is_up)
    freeze(sites)
    sites.ctl("create policy global/routes --config sip:route=untested --yes")
    sites.wait(10)
    assert "route" not in json.loads(node.config_file.read_text()), "set-up: the freeze does not hold the edit"

    sites.ctl("rollout abort global/sip")
    sites.wait(45)

    assert node.version == "1.0"
    assert "route" not in json.loads(node.config_file.read_text())
    assert_rollback_succeeds_before_the_edit(sites, node, {"route": "untested"})


def assert_rollback_succeeds_before_the_edit(sites: Sites, node: Daemon, edited: dict[str, str]) -> None:
    sites.wait(130)
    assert [step["state"] for step in sites.ctl("get node n1 -o json").json["node"]["steps"]] == ["succeeded"]
    assert node.versions == ["2.0", "1.0"]
    sites.ctl("set domain global --yes --freeze none")
    sites.wait_until(lambda: json.loads(node.config_file.read_text()) == edited, timeout_s=30)


def test_an_abort_during_a_freeze_restores_the_configuration_from_before_an_override_edit(sites: Sites) -> None:
    node = sites.add_node("n1")
    sites.ctl("set desired-state n1 --config sip:route=tested")
    sites.start(ONE, codec="good")
    sites.wait(30)
    node.restarts.clear()
    sites.push("2.0", SLOW, codec="new")
    sites.wait_until(lambda: node.version == "2.0" and node.is_up)
    freeze(sites)
    sites.ctl("set desired-state n1 --config sip:route=untested")

    sites.ctl("rollout abort global/sip")
    sites.wait(45)

    assert json.loads(node.config_file.read_text()) == {"codec": "good", "route": "tested"}
    assert_rollback_succeeds_before_the_edit(sites, node, {"codec": "good", "route": "untested"})


@pytest.mark.usefixtures("small_batches")
def test_a_move_does_not_release_an_override_that_an_incomplete_backlog_holds(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    zone.ctl("create domain hall --parent zone")
    node = sites.add_node("n1", zone)
    disconnect(sites, zone)
    root.ctl("set desired-state n1 --version sip=2.0")
    root.ctl("set desired-state n1 --version sip=1.0 --config sip:note=mistake")
    sync_until_withdrawal(sites, zone, monkeypatch)
    sites.wait(30)
    assert not node.versions, "set-up: the override is not held"

    zone.ctl("set placement n1 --domain hall", code=None)
    sites.wait(40)

    assert "2.0" not in node.versions
    assert "nodes/n1" in zone.ctl("federation status", code=None).out

    zone.ctl("set desired-state n1 --config sip:note=edited")
    sites.wait(20)
    assert not node.versions, "an edit after the move repeats the held version"

    sites.fleet.heal(zone)
    sites.wait_until(lambda: "note" in json.loads(node.config_file.read_text()))


@pytest.mark.usefixtures("small_batches")
def test_a_held_node_does_not_move_to_a_controller_without_the_hold(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, region = sites.fleet.root, sites.fleet.add_controller("region")
    sites.fleet.add_controller("zone", region)
    sites.add_node("n1", region)
    disconnect(sites, region)
    root.ctl("set desired-state n1 --version sip=2.0")
    root.ctl("set desired-state n1 --version sip=1.0 --config sip:note=mistake")
    sync_until_withdrawal(sites, region, monkeypatch)

    output = region.ctl("set placement n1 --domain zone", code=None)

    assert output.code
    assert "incomplete sync backlog" in output.err


@pytest.mark.usefixtures("small_batches")
def test_held_labels_do_not_add_a_node_to_a_job(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    disconnect(sites, zone)
    root.ctl("label node n1 role=spare")
    root.ctl("label node n1 role=mistake")
    sync_until_withdrawal(sites, zone, monkeypatch)

    zone.ctl("create job zone/restart --action 'restart sip' --yes --filter", "labels.role = spare")
    sites.wait(30)

    assert not node.restarts


def complete_2_0(sites: Sites, strategy: dict[str, object], *nodes: Daemon) -> None:
    sites.start(strategy)
    sites.push("2.0", strategy)
    sites.wait_until(lambda: all(n.version == "2.0" for n in nodes) and sites.get_state() == "COMPLETED", step_s=10)


def test_a_node_does_not_install_a_promoted_undo_after_its_abort(sites: Sites) -> None:
    node = sites.add_node("lab")
    complete_2_0(sites, LAB_FIRST, node)
    node.has_calls = True
    sites.ctl("rollout undo global/sip --yes")
    sites.wait(5)
    sites.ctl("rollout promote global/sip --yes")
    sites.wait(5)

    sites.ctl("rollout abort global/sip")
    sites.wait(20)
    node.has_calls = False
    sites.wait(60)

    assert node.versions == ["2.0"], sites.get_state()


@pytest.mark.parametrize("is_paused", [False, True])
def test_an_abort_of_a_second_edit_returns_the_canary_to_the_undo(sites: Sites, is_paused: bool) -> None:
    lab, other = sites.add_node("lab"), sites.add_node("n1")
    complete_2_0(sites, LAB_FIRST | {"maxUnavailable": 2}, lab, other)
    other.has_calls = True  # Keeps the undo and 3.0 from becoming stable.
    sites.ctl("rollout undo global/sip --yes")
    sites.wait_until(lambda: lab.version == "1.0")
    sites.wait(40)
    sites.ctl("set policy global/sip --version sip=3.0 --yes")
    sites.wait_until(lambda: lab.version == "3.0")
    sites.wait(40)
    if is_paused:
        sites.ctl("rollout pause global/sip")
    lab.host.stop()  # The canary misses the second edit.
    sites.wait(5)
    sites.ctl("set policy global/sip --config sip:log=debug --yes")

    sites.ctl("rollout abort global/sip")
    lab.host.start()
    sites.wait(200)

    assert lab.versions == ["2.0", "1.0", "3.0", "1.0"]


def test_an_urgent_rollback_during_an_undo_installs_nothing_new_in_a_freeze(sites: Sites) -> None:
    """The undo has not reached the canary, which goes from 2.0 to 3.0."""
    node = sites.add_node("lab")
    complete_2_0(sites, LAB_FIRST, node)
    node.has_calls = True
    sites.ctl("rollout undo global/sip --yes")
    sites.wait(5)
    sites.ctl("set policy global/sip --version sip=3.0 --soak-time 120s --yes")
    sites.wait(10)
    node.has_calls = False
    sites.wait_until(lambda: node.version == "3.0" and node.is_up)
    assert node.versions == ["2.0", "3.0"], "set-up"
    freeze(sites)

    sites.ctl("rollout abort global/sip")
    sites.wait(60)

    assert "1.0" not in node.versions


def test_a_rollback_does_not_install_a_paused_undo(sites: Sites) -> None:
    lab, other = sites.add_node("lab"), sites.add_node("n1")
    complete_2_0(sites, LAB_FIRST | {"maxUnavailable": 2}, lab, other)
    first = min(revision["id"] for revision in sites.ctl("rollout history global/sip -o json").json["revisions"])
    other.has_calls = True  # Keeps 3.0 from becoming stable.
    sites.ctl("set policy global/sip --version sip=3.0 --yes")
    sites.wait_until(lambda: lab.version == "3.0")
    sites.wait(40)
    lab.host.stop()
    sites.wait(5)
    sites.ctl("rollout abort global/sip")
    sites.ctl(f"rollout undo global/sip --to-revision {first} --yes")
    sites.ctl("rollout pause global/sip")

    lab.host.start()
    sites.wait(100)

    assert "1.0" not in lab.versions, sites.get_state()


def test_a_node_that_has_rolled_back_is_not_downgraded_by_a_site_that_lags(sites: Sites) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    node = sites.add_node("n1", sites.fleet.add_controller("zone"))
    root.ctl("create policy global/sip --version sip=1.0 --yes")
    root.send_bundle(island)
    root.ctl("set policy global/sip --version sip=2.0 --yes")
    sites.wait_until(lambda: node.version == "2.0" and node.is_up)
    sites.wait(30)
    root.ctl("set policy global/sip --version sip=3.0-bad --yes")
    sites.wait_until(lambda: node.versions == ["2.0", "3.0-bad", "2.0"] and node.is_up)
    root.ctl("rollout undo global/sip --yes")
    sites.wait(30)
    root.ctl("set placement n1 --domain island")

    rejoin(node, island)
    sites.wait(60)

    assert "1.0" not in node.versions


def test_an_abort_after_a_promotion_interrupts_the_soak_of_the_promoted_revision(sites: Sites) -> None:
    """The promotion is a new revision, but the node still soaks the update of the earlier one."""
    canary, _ = sites.add_node("n1"), sites.add_node("n2")
    strategy = {"maxUnavailable": 1, "soakTime": "3600s", "waves": [{"nodeFilter": "id = n1"}]}
    sites.push("1.0", None)
    sites.push("2.0", strategy)
    sites.wait_until(lambda: canary.version == "2.0" and canary.is_up)
    sites.ctl("rollout promote global/sip --reason urgent")
    sites.wait(10)

    sites.ctl("rollout abort global/sip --reason broken")

    sites.wait_until(lambda: canary.version == "1.0", timeout_s=40)


def test_a_policy_that_selects_other_nodes_does_not_keep_an_arrived_version(sites: Sites) -> None:
    """The node had 1.0 before it was declared, so it may have arrived with it."""
    node = sites.add_node("n1")
    sites.start(ONE)
    sites.ctl("create policy global/base --version sip=0.9 --priority -1 --yes")
    sites.ctl("create policy global/lab --node-tag lab --version sip=3.0 --max-unavailable 1 --yes")

    sites.ctl("set policy global/sip --node-tag lab --yes")

    sites.wait_until(lambda: node.version == "0.9", timeout_s=60)
