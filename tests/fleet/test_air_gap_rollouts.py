"""An air-gapped site needs one bundle for a release, runs the rollout on its own, and holds up no connected node."""

import base64
import re
from random import Random
from typing import Any

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import policy_pb2, rollout_pb2
from tests.fleet.fleet import Controller
from tests.fleet.sites import RESTART_S, Daemon, Sites
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas

SOAK_S = 10
STRATEGY = {"maxUnavailable": 10, "soakTime": f"{SOAK_S}s"}

#: Long enough for a few nodes to update one after another.
ROLLOUT_S = 120


@pytest.fixture
def island(sites: Sites) -> Controller:
    """An air-gapped zone below the root that has imported its first bundle."""
    island = sites.fleet.add_air_gapped_controller("island")
    sites.fleet.root.send_bundle(island)
    return island


def carry(sites: Sites, sender: Controller, receiver: Controller, wait_s: int = 4) -> None:
    sender.send_bundle(receiver)
    sites.wait(wait_s)


def release(sites: Sites, version: str, strategy: dict[str, Any] = STRATEGY) -> None:
    """Pushes a version, and waits until it is stable."""
    sites.push(version, strategy)
    sites.wait_until(lambda: sites.get_state() == "TAIL", step_s=5)


def wait_until_completed(sites: Sites, site: Controller) -> None:
    sites.wait_until(lambda: "COMPLETED" in site.ctl("get rollout global/sip").out, ROLLOUT_S)


def get_site(sites: Sites) -> Any:
    """Returns the root's view of the only site."""
    request = rollout_pb2.ExplainRolloutRequest(name="domains/global/policies/sip")
    (site,) = sites.fleet.root.api.ExplainRollout(request).sites
    return site


def start_times_s(*daemons: Daemon) -> list[float]:
    return sorted(daemon.restarts[-1][0] for daemon in daemons)


@pytest.mark.smoke("Rollouts")
def test_one_bundle_installs_the_stable_revision(sites: Sites, island: Controller) -> None:
    root = sites.fleet.root
    sites.add_node("n1")
    remote = sites.add_node("i1", island)
    carry(sites, island, root)
    release(sites, "2.0")
    assert "no final result yet from air-gapped island" in sites.ctl("get rollouts").out
    assert not get_site(sites).state
    assert get_site(sites).delivery.startswith("gets revision 1-")

    carry(sites, root, island, ROLLOUT_S)
    assert remote.version == "2.0"
    assert sites.get_state() == "TAIL"

    carry(sites, island, root)
    assert sites.get_state() == "COMPLETED"
    status = sites.ctl("rollout status global/sip").out
    assert re.search(r"LAST KNOWN STATE.*\nisland +1-\w+ +COMPLETED +\w+ +1/1", status), status


def test_a_site_does_not_take_the_budget_of_connected_nodes(sites: Sites, island: Controller) -> None:
    root, strategy = sites.fleet.root, STRATEGY | {"maxUnavailable": 2}
    connected, *_ = sites.add_node("n1"), sites.add_node("i1", island), sites.add_node("i2", island)
    sites.push("2.0", strategy)
    sites.wait_until(lambda: connected.version == "2.0")
    sites.wait(40)
    carry(sites, root, island)
    carry(sites, island, root)

    sites.push("2.1", strategy)
    sites.wait(40)
    assert connected.version == "2.1"


def test_a_site_soaks_one_node_skips_empty_waves_and_keeps_its_own_budget(sites: Sites, island: Controller) -> None:
    sites.add_node("n1", ring="lab")
    sites.add_node("n2", ring="pilot")
    sites.add_node("n3", ring="pilot")
    remote = [sites.add_node(f"i{number}", island) for number in range(3)]
    remote.append(pilot := sites.add_node("i3", island, ring="pilot"))
    waves = [{"nodeFilter": "labels.ring = lab"}, {"nodeFilter": "labels.ring = pilot", "minSucceeded": 2}]
    release(sites, "2.0", STRATEGY | {"maxUnavailable": 2, "waves": waves})

    carry(sites, sites.fleet.root, island, ROLLOUT_S)
    assert [daemon.version for daemon in remote] == ["2.0"] * 4
    first_s, second_s, third_s, last_s = start_times_s(*remote)
    assert second_s - first_s >= RESTART_S + SOAK_S
    assert pilot.restarts[0][0] == first_s
    assert third_s - second_s < RESTART_S <= last_s - second_s


def test_a_revision_is_withheld_while_an_offline_connected_node_has_not_tested_it(
    sites: Sites, island: Controller
) -> None:
    root, connected, remote = sites.fleet.root, sites.add_node("n1"), sites.add_node("i1", island)
    carry(sites, island, root)
    release(sites, "2.0")
    connected.host.stop()
    sites.wait(60)

    plan = sites.ctl("set policy global/sip --version sip=3.0 --dry-run").out
    assert "plan: updates 1 connected node in about" in plan
    assert re.search(r"island \(1 node\) gets revision 1-\w+ until this change is stable", plan)
    assert "warning: the change is withheld from air-gapped island" in plan

    sites.push("3.0", STRATEGY)
    sites.wait(10)
    assert re.search(r"revision 2-\w+ is withheld, because it is not stable", get_site(sites).delivery)
    carry(sites, root, island, ROLLOUT_S)
    assert remote.versions == ["2.0"]


@pytest.mark.parametrize("action", ["rollout pause", "rollout undo --yes", "delete policy --yes"])
def test_a_site_does_not_start_a_stable_revision_that_is_paused_or_being_undone(
    sites: Sites, island: Controller, action: str
) -> None:
    connected = sites.add_node("n1")
    release(sites, "1.0")
    carry(sites, sites.fleet.root, island)
    remote = sites.add_node("i1", island)
    release(sites, "2.0")
    connected.has_calls = True
    if action.startswith("delete"):
        # The deletion uncovers another version, so it needs a step that the node can postpone.
        sites.ctl("create policy global/base --version sip=1.0 --priority=-1 --yes")
    sites.ctl(action, "global/sip")
    sites.wait(5)

    carry(sites, sites.fleet.root, island, 60)
    assert not remote.restarts
    assert "PAUSED" in island.ctl("get rollout island/global.sip").out


def test_a_policy_for_sites_only_needs_no_return_bundle_and_is_promoted_by_one(
    sites: Sites, island: Controller
) -> None:
    root, remote = sites.fleet.root, sites.add_node("i1", island)
    strategy = STRATEGY | {"onFailure": "abort"}
    sites.push("2.0", strategy)
    plan = sites.ctl("set policy global/sip --version sip=2.1 --dry-run").out
    assert "island (no known nodes) gets this change with its next bundle" in plan
    assert "in about" not in plan
    for version in ("2.0", "3.0", "4.0-bad"):
        sites.push(version, strategy)
        sites.wait(5)
        carry(sites, root, island, 90)
    assert remote.versions[:3] == ["2.0", "3.0", "4.0-bad"]
    assert (remote.version, sites.get_state()) == ("3.0", "RUNNING")

    # Nothing else has tested this revision, so the site's failure stops it everywhere.
    carry(sites, island, root)
    assert sites.get_state() == "ABORTED"

    sites.push("4.1", strategy)
    sites.wait(5)
    carry(sites, root, island, 90)
    assert (remote.version, sites.get_state()) == ("4.1", "RUNNING")
    carry(sites, island, root)
    assert sites.get_state() == "COMPLETED"


def test_a_failure_on_a_stable_revision_stops_only_the_site_and_is_reported(sites: Sites, island: Controller) -> None:
    root = sites.fleet.root
    sites.add_node("n1")
    remote = [sites.add_node(name, island) for name in ("i1", "i2")]
    for daemon in remote:
        daemon.crashes_on = "2.0"
    release(sites, "2.0")

    carry(sites, root, island, ROLLOUT_S)
    assert sorted(bool(daemon.restarts) for daemon in remote) == [False, True]
    carry(sites, island, root, 10)

    assert sites.get_state() == "TAIL"
    site = get_site(sites)
    assert (site.state, site.nodes.failed) == (rollout_pb2.ROLLOUT_STATE_PAUSED, 1)
    assert "last known to be blocked in air-gapped island" in sites.ctl("get rollouts").out
    (item,) = root.attention("ROLLOUT_BLOCKED")
    assert (item.domain, "1 node failed" in item.cause) == ("island", True)


def test_a_pipeline_can_wait_for_a_rollout_on_both_sides(sites: Sites, island: Controller) -> None:
    root, wait = sites.fleet.root, "wait rollout global/sip --wait-timeout 1s --for"
    sites.add_node("n1")
    sites.add_node("i1", island)
    release(sites, "2.0")
    sites.ctl(f"create job global/restart --soak-time {SOAK_S}s --yes --action", "restart sip")
    sites.wait(60)
    root.ctl(wait, "state=TAIL")
    root.ctl("wait job global/restart --wait-timeout 1s --for rollout.state=TAIL")

    carry(sites, root, island, ROLLOUT_S)
    island.ctl(wait, "state=COMPLETED")
    status = island.ctl("rollout status global/sip -o json")
    assert "stale" not in status.err
    assert "unreachableSinceTime" not in status.json["rollout"]

    carry(sites, island, root)
    root.ctl(wait, "state=COMPLETED")
    share = root.ctl("rollout status global/sip --in island --current", code=ExitCode.UNAVAILABLE)
    assert "may be stale because of an air gap" in share.err


def test_a_site_that_waits_for_a_bundle_is_not_described_as_a_fault(sites: Sites, island: Controller) -> None:
    sites.add_node("n1")
    sites.add_node("i1", island)
    release(sites, "2.0")
    carry(sites, sites.fleet.root, island, ROLLOUT_S)
    carry(sites, island, sites.fleet.root)
    plan = sites.ctl("set policy global/sip --version sip=3.0 --dry-run").out
    assert "warning: island is air-gapped" not in plan

    release(sites, "3.0")
    status = sites.ctl("rollout status global/sip -o json").json
    assert [node["reason"] for node in status["nodes"]] == ["no result yet from air-gapped island"]
    assert [domain["domain"] for domain in status["domains"]] == ["global"]
    assert "sync manual  1 node connected" in island.ctl("federation status").out


def test_one_return_bundle_shows_a_good_and_a_bad_release(sites: Sites, island: Controller) -> None:
    root = sites.fleet.root
    sites.add_node("n1")
    sites.add_node("i1", island).crashes_on = "3.0"
    for version in ("2.0", "3.0"):
        release(sites, version)
        carry(sites, root, island, ROLLOUT_S)
    review = root.ctl("bundle import --dry-run", *island.export_bundle(root)).out
    assert "rollout records" in review
    assert "1 policy" not in review

    carry(sites, island, root)
    status = sites.ctl("rollout status global/sip").out
    assert re.search(r"LAST PASSED.*\nisland +2-\w+ +PAUSED +\w+ +0/1 +1-\w+", status), status

    island.ctl("rollout abort global/sip")
    assert "paused" not in island.ctl("rollout status global/sip").out
    carry(sites, island, root)
    plan = sites.ctl("set policy global/sip --version sip=3.1 --dry-run").out
    assert "island (1 node) gets revision 1-" in plan
    release(sites, "3.1")
    assert "no final result yet from air-gapped island" in sites.ctl("get rollouts").out


def test_a_job_runs_in_a_site_after_the_connected_nodes(sites: Sites, island: Controller) -> None:
    root, connected = sites.fleet.root, sites.add_node("n1")
    remote = [sites.add_node(name, island) for name in ("i1", "i2")]
    connected.has_calls = True
    sites.ctl(f"create job global/restart --soak-time {SOAK_S}s --yes --action", "restart sip")
    sites.wait(5)
    carry(sites, root, island, 30)
    assert not any(daemon.restarts for daemon in remote)

    connected.has_calls = False
    sites.wait(90)
    carry(sites, root, island, ROLLOUT_S)
    assert [len(daemon.restarts) for daemon in (connected, *remote)] == [1, 1, 1]
    first_s, second_s = start_times_s(*remote)
    assert second_s - first_s >= SOAK_S
    carry(sites, island, root)
    assert "COMPLETED" in sites.ctl("get rollouts").out


def test_a_site_below_a_region_leads_its_connected_zones(sites: Sites) -> None:
    fleet = sites.fleet
    region = fleet.add_controller("region")
    island = fleet.add_air_gapped_controller("island", region)
    sites.wait(5)
    carry(sites, region, island)
    island.ctl("create domain hall --parent island")
    sites.add_node("n1", region)
    remote = [sites.add_node("i1", island), sites.add_node("i2", island)]
    for node in ("i1", "i2"):
        island.ctl(f"set placement {node} --domain hall")
    remote[0].crashes_on = "2.0"
    release(sites, "2.0")

    carry(sites, region, island, ROLLOUT_S)
    assert (remote[0].version, remote[1].restarts) == ("1.0", [])
    carry(sites, island, region, 10)
    assert (sites.get_state(), get_site(sites).state) == ("TAIL", rollout_pb2.ROLLOUT_STATE_PAUSED)

    # One resume in the site also lifts the pause of the subdomain in which the node failed.
    island.ctl("rollout resume global/sip --in island")
    sites.wait_until(lambda: remote[1].version == "2.0", ROLLOUT_S)


def test_after_a_change_of_mode_running_steps_finish_and_use_the_new_budget(sites: Sites) -> None:
    zone, strategy = sites.fleet.add_controller("zone"), {"maxUnavailable": 1, "soakTime": "60s"}
    connected, remote = sites.add_node("n1"), [sites.add_node(name, zone) for name in ("z1", "z2")]
    sites.start(strategy)
    connected.host.stop()
    sites.wait(60)
    sites.push("2.0", strategy)
    sites.wait_until(lambda: any(daemon.restarts for daemon in remote))
    ahead, behind = sorted(remote, key=lambda daemon: not daemon.restarts)

    # The zone's slot returns to the connected nodes, and its soaking node is not downgraded.
    sites.ctl("set authority zone --sync manual")
    connected.host.start()
    sites.wait_until(lambda: connected.version == "2.0", 40)
    sites.wait_until(lambda: sites.get_state() == "TAIL", step_s=5)
    assert (ahead.versions, behind.versions) == (["2.0"], [])

    # The step that the site starts on its own then occupies the shared budget.
    carry(sites, sites.fleet.root, zone)
    sites.wait_until(lambda: behind.version == "2.0", 40)
    sites.ctl("set authority zone --sync continuous")
    carry(sites, sites.fleet.root, zone, 10)
    sites.push("3.0", strategy)
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)
    assert connected.restarts[-1][0] >= behind.restarts[0][0] + 60
    first_s, second_s, third_s = start_times_s(connected, *remote)
    assert min(second_s - first_s, third_s - second_s) >= 60


def test_a_site_soaks_one_node_even_if_the_revision_skipped_its_waves(sites: Sites, island: Controller) -> None:
    sites.add_node("n1")
    remote = [sites.add_node(name, island) for name in ("i1", "i2")]
    release(sites, "2.0")
    sites.push("3.0", STRATEGY)
    sites.ctl("rollout undo global/sip --skip-waves --reason urgent --yes")
    sites.wait_until(lambda: sites.get_state() == "TAIL", ROLLOUT_S, step_s=5)

    carry(sites, sites.fleet.root, island)
    sites.wait_until(lambda: all(daemon.restarts for daemon in remote), ROLLOUT_S)

    first_s, second_s = start_times_s(*remote)
    assert second_s - first_s >= RESTART_S + SOAK_S


def test_a_site_gets_the_stable_revision_if_a_newer_one_for_sites_only_was_aborted(
    sites: Sites, island: Controller
) -> None:
    sites.add_node("n1")
    remote = sites.add_node("i1", island)
    release(sites, "2.0")
    sites.ctl("delete node n1")
    sites.push("3.0", STRATEGY)
    sites.wait(10)
    assert get_site(sites).delivery.startswith("gets revision 2-")
    sites.ctl("rollout abort global/sip")

    carry(sites, sites.fleet.root, island, 60)

    assert remote.versions == ["2.0"]


def test_a_site_starts_no_revision_from_a_partly_imported_bundle(
    sites: Sites, island: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first volume promotes 2.0, and only the second says that 2.1 has replaced it."""
    root, noise = sites.fleet.root, Random(1)
    sites.add_node("n1")
    remote = sites.add_node("i1", island)
    release(sites, "2.0")
    for number in range(105):
        configuration = {"noise": base64.b64encode(noise.randbytes(45_000)).decode()}
        spec = {"tags": ["none"], "components": {"app": {"configuration": configuration}}}
        root.api.CreatePolicy(policy_pb2.CreatePolicyRequest(domain="global", policy_id=f"p{number}", spec=spec))
    release(sites, "2.1")
    first_volume, *other_volumes = root.export_bundle(island, "--volume-size", "4MiB")

    island.ctl("bundle import", first_volume)
    share_logs_between_replicas(monkeypatch)
    with fail_over_to_standby(island):
        sites.wait(1)
    sites.wait(120)
    assert not remote.restarts
    assert "held until the rest" in island.ctl("rollout status global/sip").out

    island.ctl("bundle import", *other_volumes)
    sites.wait(40)
    assert remote.versions == ["2.1"]


def test_the_nodes_of_a_new_site_leave_the_counts_of_a_finished_rollout(sites: Sites) -> None:
    sites.add_node("n1")
    sites.add_node("z1", sites.fleet.add_controller("zone"))
    sites.start(STRATEGY)

    sites.ctl("set authority zone --sync manual")
    sites.wait(10)

    (rollout,) = sites.ctl("get rollouts -o json").json["rollouts"]
    assert rollout["waves"] == [{"unchanged": 1}]


def test_a_plan_names_a_site_that_cannot_run_a_rollout_on_its_own(sites: Sites, island: Controller) -> None:
    sites.ctl("federation transfer-authority island --reason audit --force --to global-control")

    plan = sites.ctl("create policy global/sip --version sip=2.0 --wave 10% --dry-run").out

    assert "air-gapped island is not its own master-of-record" in plan


def test_a_restored_site_gets_the_next_release(sites: Sites, island: Controller) -> None:
    root, remote = sites.fleet.root, sites.add_node("i1", island)
    sites.add_node("n1")
    backup = island.back_up()
    release(sites, "2.0")
    carry(sites, root, island)
    wait_until_completed(sites, island)
    carry(sites, island, root)
    release(sites, "3.0")

    island.restore(backup)
    root.send_bundle(island, "--full")
    sites.wait_until(lambda: remote.version == "3.0", ROLLOUT_S)
    wait_until_completed(sites, island)
    carry(sites, island, root)

    assert (remote.versions, sites.get_state()) == (["2.0", "3.0"], "COMPLETED")


def test_a_site_is_not_completed_before_a_site_inside_it(sites: Sites) -> None:
    fleet = sites.fleet
    ship = fleet.add_air_gapped_controller("ship")
    carry(sites, fleet.root, ship)
    lifeboat = fleet.add_air_gapped_controller("lifeboat", ship)
    carry(sites, ship, lifeboat)
    on_ship, on_lifeboat = sites.add_node("s1", ship), sites.add_node("l1", lifeboat)
    sites.add_node("n1")
    release(sites, "2.0")

    carry(sites, fleet.root, ship, ROLLOUT_S)
    assert (on_ship.version, on_lifeboat.version) == ("2.0", "1.0")
    assert re.search("TAIL.*no final result yet from air-gapped lifeboat", ship.ctl("get rollout global/sip").out)

    carry(sites, ship, lifeboat, ROLLOUT_S)
    carry(sites, lifeboat, ship)
    assert "COMPLETED" in ship.ctl("get rollout global/sip").out


def test_a_job_waits_for_a_former_site_that_its_region_does_not_count_yet(sites: Sites) -> None:
    fleet = sites.fleet
    region = fleet.add_controller("region")
    island = fleet.add_air_gapped_controller("island", region)
    carry(sites, region, island)
    remote = sites.add_node("i1", island)
    sites.add_node("n1", region)
    sites.ctl(f"create job global/restart --soak-time {SOAK_S}s --yes --action", "restart sip")
    sites.wait(ROLLOUT_S)

    sites.ctl("set authority island --sync continuous")
    sites.wait(10)

    rollout = fleet.root.api.GetRollout(rollout_pb2.GetRolloutRequest(name="domains/global/jobs/restart")).rollout
    assert (remote.restarts, rollout.state) == ([], rollout_pb2.ROLLOUT_STATE_TAIL)


def test_an_upstream_plan_does_not_claim_that_a_sites_own_rollout_would_stall(sites: Sites, island: Controller) -> None:
    root = sites.fleet.root
    sites.fleet.add_node("n1", island)
    carry(sites, island, root)

    plan = root.ctl("create policy island/radio --config app:channel=6 --max-unavailable 1 --dry-run").out

    assert "the change arrives there with the next sync or bundle" in plan
    assert "blocker" not in plan
