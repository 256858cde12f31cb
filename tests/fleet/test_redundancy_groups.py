"""The product never takes down the last running member of an active/standby pair."""

import json
import time

import pytest

from souverix.v1.command_pb2 import ListCommandsRequest
from tests.fleet.sites import RESTART_S, Daemon, Sites, Strategy
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas

ONE = {"maxUnavailable": 1, "soakTime": "10s"}
TWO = ONE | {"maxUnavailable": 2}

Pair = tuple[Daemon, Daemon]


def add_grouped_pair(sites: Sites) -> Pair:
    sites.ctl("set domain global --redundancy-label pair --yes")
    return sites.add_pair("oslo")


def assert_never_down_together(first: Daemon, second: Daemon) -> None:
    gaps_s = [abs(a_s - b_s) for a_s, _ in first.restarts for b_s, _ in second.restarts]
    assert min(gaps_s) > RESTART_S


def wait_for_version(sites: Sites, version: str, *daemons: Daemon) -> None:
    sites.wait_until(lambda: all(daemon.version == version and daemon.is_up for daemon in daemons), 300, 5)


def stop(sites: Sites, daemon: Daemon) -> None:
    daemon.host.stop()
    is_connected = f"id = {daemon.name} AND (mode = LIVE OR mode = DELAYED)"
    sites.wait_until(lambda: not sites.fleet.root.node_ids(is_connected), step_s=10)


def fail(sites: Sites, daemon: Daemon) -> None:
    """Keeps a daemon down until it is updated."""
    daemon.crashes_on = daemon.version
    has_failed = f"id = {daemon.name} AND health = FAILED"
    sites.wait_until(lambda: sites.fleet.root.node_ids(has_failed), step_s=5)


def get_status(sites: Sites) -> str:
    return sites.ctl("rollout status global/sip", code=None).out


@pytest.mark.smoke("Rollouts")
def test_the_active_node_waits_while_its_standby_is_down(sites: Sites) -> None:
    active, standby = add_grouped_pair(sites)
    sites.start(ONE)
    stop(sites, standby)
    sites.push("2.0", ONE)
    sites.wait(45)

    assert not active.restarts
    status = get_status(sites)
    assert "oslo-a, because oslo-b of redundancy group oslo is offline; repair the group" in status
    (node_row,) = (line for line in status.splitlines() if line.startswith("oslo-a "))
    assert "oslo-b of redundancy group" in node_row
    (item,) = sites.fleet.root.attention("REDUNDANCY_GROUP_BLOCKED")
    assert "oslo-a cannot be changed" in item.cause
    advice = item.cause.split("`")[1].removeprefix("souverixctl ")
    sites.ctl(advice.replace("POLICY", "global/sip"), "--dry-run")
    assert "oslo-b" in sites.ctl(item.next_step.removeprefix("souverixctl ")).out

    standby.host.start()
    wait_for_version(sites, "2.0", active, standby)
    assert_never_down_together(active, standby)
    sites.wait(35)
    assert not sites.fleet.root.attention("REDUNDANCY_GROUP_BLOCKED")


def test_two_policies_and_a_job_leave_one_of_a_pair_running(sites: Sites) -> None:
    pair = add_grouped_pair(sites)
    sites.start(ONE)
    sites.push("2.0", ONE)
    sites.ctl("create policy global/routes --config sip:route=new --soak-time 10s --yes")
    sites.ctl("create job global/restart --action 'restart sip' --soak-time 10s --yes")

    sites.wait_until(lambda: all(len(daemon.restarts) == 3 for daemon in pair), step_s=10)
    sites.wait_until(lambda: sites.get_state() == sites.get_state("global/routes") == "COMPLETED")
    assert_never_down_together(*pair)


def test_two_sites_are_updated_in_parallel_one_side_at_a_time(sites: Sites) -> None:
    oslo, lyon = add_grouped_pair(sites), sites.add_pair("lyon")
    sites.start(TWO)
    sites.push("2.0", TWO)

    wait_for_version(sites, "2.0", *oslo, *lyon)
    assert_never_down_together(*oslo)
    assert_never_down_together(*lyon)
    oslo_s, lyon_s = (sorted(daemon.restarts[0][0] for daemon in pair) for pair in (oslo, lyon))
    assert max(oslo_s[0], lyon_s[0]) < min(oslo_s[1], lyon_s[1])


def test_a_group_of_one_and_a_node_without_a_group_are_updated(sites: Sites) -> None:
    sites.ctl("set domain global --redundancy-label pair --yes")
    daemons = sites.add_node("single", pair="bergen"), sites.add_node("ungrouped")
    sites.start(ONE)
    sites.push("2.0", ONE)
    wait_for_version(sites, "2.0", *daemons)
    sites.push("3.0", None)
    wait_for_version(sites, "3.0", *daemons)


def test_a_failed_member_of_a_later_wave_goes_first(sites: Sites) -> None:
    active, standby = add_grouped_pair(sites)
    sites.start(strategy := ONE | {"waves": [{"nodeFilter": "labels.side = a"}]})
    fail(sites, standby)
    sites.push("2.0", strategy)

    wait_for_version(sites, "2.0", active, standby)
    assert standby.restarts[0][0] + RESTART_S < active.restarts[0][0]


def test_a_draining_member_is_unavailable(sites: Sites) -> None:
    pair = add_grouped_pair(sites)
    pair[0].has_calls = True
    sites.ctl("set desired-state oslo-a --version sip=2.0")
    sites.wait(5)
    sites.ctl("set desired-state oslo-b --version sip=2.0")
    sites.wait(90)
    assert pair[0].hook_calls
    assert not pair[1].hook_calls

    pair[0].has_calls = False
    wait_for_version(sites, "2.0", *pair)
    assert_never_down_together(*pair)


def test_an_unstaged_edit_and_a_restart_command_reach_one_member_at_a_time(sites: Sites) -> None:
    pair = add_grouped_pair(sites)
    sites.push("2.0", None)
    wait_for_version(sites, "2.0", *pair)
    sites.ctl("command restart oslo-a oslo-b --component sip")

    sites.wait_until(lambda: all(len(daemon.restarts) == 2 for daemon in pair), 120, 5)
    assert_never_down_together(*pair)


def test_members_that_reconnect_together_do_not_change_together(sites: Sites) -> None:
    pair = add_grouped_pair(sites)
    for daemon in pair:
        stop(sites, daemon)
    sites.push("2.0", None)
    for daemon in pair:
        daemon.host.start()

    wait_for_version(sites, "2.0", *pair)
    assert_never_down_together(*pair)


def test_a_failed_unstaged_edit_frees_the_group_and_apply_desired_retries_it(sites: Sites) -> None:
    pair = add_grouped_pair(sites)
    pair[0].crashes_on = "2.0"
    sites.ctl("set desired-state oslo-a --version sip=2.0")
    sites.wait(5)
    sites.ctl("set desired-state oslo-b --version sip=2.0")
    wait_for_version(sites, "2.0", pair[1])
    assert pair[0].versions == ["2.0", "1.0"]

    pair[0].crashes_on = "bad"
    sites.ctl("command apply-desired oslo-a")
    wait_for_version(sites, "2.0", *pair)
    assert_never_down_together(*pair)


def test_drift_is_repaired_one_member_at_a_time_and_also_while_offline(sites: Sites) -> None:
    pair = add_grouped_pair(sites)
    sites.ctl("set domain global --drift-correction correct --yes")
    sites.push("1.0", None, port=5060)

    def is_repaired(*daemons: Daemon) -> bool:
        return all(json.loads(daemon.config_file.read_text()) and daemon.is_up for daemon in daemons)

    sites.wait_until(lambda: is_repaired(*pair), 300, 5)
    sites.wait(20)
    for daemon in pair:
        daemon.config_file.write_text("{}")
    sites.wait_until(lambda: is_repaired(*pair), 300, 5)
    assert_never_down_together(*pair)

    sites.wait(20)
    sites.fleet.root.stop()
    pair[0].config_file.write_text("{}")
    sites.wait_until(lambda: is_repaired(pair[0]), 300, 5)


def test_an_abort_rolls_back_one_member_at_a_time(sites: Sites) -> None:
    pair, _ = add_grouped_pair(sites), (busy := sites.add_node("busy"))
    sites.start(strategy := ONE | {"maxUnavailable": 3})
    busy.has_calls = True  # Keeps the revision from becoming stable.
    sites.push("2.0", strategy)
    wait_for_version(sites, "2.0", *pair)
    sites.wait(40)
    sites.ctl("rollout abort global/sip")

    wait_for_version(sites, "1.0", *pair)
    assert_never_down_together(*pair)


def test_a_new_leader_knows_which_member_may_change(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    share_logs_between_replicas(monkeypatch)
    sites.fleet.root.restart()
    pair = add_grouped_pair(sites)
    for daemon in pair:
        daemon.has_calls = True
    sites.push("2.0", None)
    sites.wait_until(lambda: any(daemon.hook_calls for daemon in pair))
    with fail_over_to_standby(sites.fleet.root):
        sites.wait(40)
        assert sum(bool(daemon.hook_calls) for daemon in pair) == 1
    for daemon in pair:
        daemon.has_calls = False

    wait_for_version(sites, "2.0", *pair)
    assert_never_down_together(*pair)


def test_a_disconnected_zone_enforces_an_inherited_limit(sites: Sites) -> None:
    sites.ctl("set domain global --redundancy-label pair --yes")
    zone = sites.fleet.add_controller("zone", level="autonomous")
    sites.fleet.use_local_admin(zone)
    pair = sites.add_pair("oslo", zone)
    sites.fleet.partition(zone)
    sites.wait(30)
    zone.ctl("create policy zone/sip --version sip=2.0 --yes")
    zone.ctl("create job zone/restart --action 'restart sip' --soak-time 10s --yes")

    sites.wait_until(lambda: all(len(daemon.restarts) == 2 for daemon in pair), 300, 10)
    assert_never_down_together(*pair)


def test_a_group_that_spans_controllers_raises_an_attention_item(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.ctl("set domain global --redundancy-label pair --yes")
    sites.add_node("oslo-a", pair="oslo")
    sites.add_node("oslo-b", zone, pair="oslo")
    sites.add_node("lyon-a", zone, pair="lyon")
    sites.wait(35)

    (item,) = sites.fleet.root.attention("REDUNDANCY_GROUP_SPLIT")
    assert item.title == "Redundancy group oslo spans controllers"


@pytest.mark.parametrize("strategy", [ONE, None], ids=["staged", "unstaged"])
def test_only_an_exception_that_names_the_group_lifts_its_limit(
    sites: Sites, strategy: dict[str, object] | None
) -> None:
    active, standby = add_grouped_pair(sites)
    sites.add_node("lyon-a", pair="lyon")
    sites.start(ONE)
    stop(sites, standby)
    sites.push("2.0", strategy)
    override = "rollout override global/sip --reason 'ticket 4711'"
    for options in ("", "--group lyon"):
        sites.ctl(f"{override} {options}")
        sites.wait(10)
    tomorrow = time.strftime("%Y-%m-%d", time.gmtime(time.time() + 2 * 86_400))
    sites.ctl(f"set domain global --freeze '2020-01-01/{tomorrow} audit' --yes")
    sites.ctl(f"{override} --group oslo")
    sites.wait(10)
    assert not active.restarts

    sites.ctl(f"{override} --group oslo --lift-freezes")
    wait_for_version(sites, "2.0", active)
    assert "redundancy group oslo" in sites.ctl("rollout status global/sip", code=None).err
    assert "oslo" in sites.ctl("get audit --resource domains/global/policies/sip -o json").out


def test_an_applied_limit_of_two_lets_two_of_three_members_change(sites: Sites) -> None:
    daemons = [sites.add_node(name, pair="oslo") for name in ("a", "b", "c")]
    assert "label" in sites.ctl("set domain global --redundancy-max-unavailable 2", code=None).err
    sites.ctl("set domain global --redundancy-label pair --redundancy-max-unavailable 2")
    sites.ctl("export", exported := sites.fleet.directory / "exported")
    sites.ctl("set domain global --unset redundancy-max-unavailable --unset redundancy-label")
    assert "pair" not in sites.ctl("get domain global -o yaml").out
    sites.ctl("apply --take-over --yes -f", exported)

    for daemon in daemons:
        daemon.has_calls = True
    sites.ctl("create policy global/sip --version sip=2.0 --yes")
    sites.wait(45)
    assert sum(bool(daemon.hook_calls) for daemon in daemons) == 2


def test_members_that_connect_at_intervals_take_turns(sites: Sites) -> None:
    pair = add_grouped_pair(sites)
    for daemon in pair:
        daemon.host.stop()
        daemon.host.configure({"connect_interval_s": 30})
        daemon.host.start()
    sites.wait(40)
    sites.push("2.0", None)

    wait_for_version(sites, "2.0", *pair)
    assert_never_down_together(*pair)


def test_a_rollout_does_not_name_a_member_in_another_domain(sites: Sites) -> None:
    for domain in ("north", "south"):
        sites.ctl(f"create domain {domain} --parent global")
    _, standby = add_grouped_pair(sites)
    sites.ctl("set placement oslo-a --domain north")
    sites.ctl("set placement oslo-b --domain south")
    sites.start(ONE, "north/sip")
    stop(sites, standby)
    sites.push("2.0", ONE, "north/sip")
    sites.wait(20)

    status = sites.ctl("rollout status north/sip -o json", code=None).out
    assert "oslo-b" not in status
    assert "a member of redundancy group oslo in another domain is unavailable" in status


def test_a_member_that_has_rolled_back_does_not_hold_up_its_partner(sites: Sites) -> None:
    pair = add_grouped_pair(sites)
    sites.start(ONE)
    sites.push("2.0-bad", ONE)
    sites.wait_until(lambda: sites.get_state() == "PAUSED")
    sites.wait(2 * RESTART_S)
    (partner,) = (daemon for daemon in pair if not daemon.restarts)

    sites.ctl(f"set desired-state {partner.name} --config sip:route=new")

    sites.wait_until(lambda: partner.restarts, timeout_s=30)


@pytest.mark.parametrize(
    "change",
    [
        "create policy global/sip --version sip=2.0 --soak-time 10s --yes",
        "create job global/restart --action 'restart sip' --soak-time 10s --yes",
        "create policy global/sip --version sip=2.0 --yes",
        "command restart oslo-a --component sip",
    ],
    ids=["staged", "job", "unstaged", "command"],
)
def test_a_postponed_change_is_withdrawn_if_the_partner_dies(sites: Sites, change: str) -> None:
    pair = add_grouped_pair(sites)
    for daemon in pair:
        daemon.has_calls = True
    sites.ctl(change)
    sites.wait_until(lambda: any(daemon.hook_calls for daemon in pair))
    draining, partner = pair if pair[0].hook_calls else pair[::-1]
    stop(sites, partner)
    sites.wait(5)
    draining.has_calls = partner.has_calls = False
    sites.wait(45)
    assert not draining.restarts
    assert draining.hook_calls[-1] == "cancel-change"

    if change.startswith("command"):
        (command,) = sites.fleet.root.api.ListCommands(ListCommandsRequest()).commands
        assert command.deliveries.cancelled == 1
    else:
        partner.host.start()
        sites.wait_until(lambda: draining.restarts and partner.restarts, 150, 5)
        assert_never_down_together(*pair)


@pytest.mark.parametrize("strategy", [ONE, None], ids=["staged", "unstaged"])
def test_a_change_is_withdrawn_if_the_partner_dies_during_the_download(sites: Sites, strategy: Strategy | None) -> None:
    pair = add_grouped_pair(sites)
    for daemon in pair:
        daemon.is_downloading = True
    sites.push("2.0", strategy)
    sites.wait(20)
    (downloading,) = (daemon for daemon in pair if "STAGING" in sites.ctl("get node -o json", daemon.name).out)
    (partner,) = {*pair} - {downloading}

    stop(sites, partner)
    sites.wait(5)
    downloading.is_downloading = partner.is_downloading = False
    sites.wait(45)
    assert not downloading.restarts

    partner.host.start()
    wait_for_version(sites, "2.0", *pair)
    assert_never_down_together(*pair)


@pytest.mark.parametrize(
    "change",
    [
        "set policy global/sip --version sip=3.0 --yes",
        "rollout abort global/sip",
        "command restart {} --component sip",
        "set desired-state {} --config sip:route=new",
    ],
    ids=["revision", "abort", "command", "override"],
)
def test_a_soaking_member_is_not_changed_again_while_its_partner_is_down(sites: Sites, change: str) -> None:
    pair = add_grouped_pair(sites)
    sites.start(ONE)
    sites.push("2.0", ONE | {"soakTime": "90s"})
    sites.wait_until(lambda: "SOAKING" in get_status(sites), step_s=5)
    soaking, partner = pair if pair[0].restarts else pair[::-1]
    stop(sites, partner)
    assert "SOAKING" in get_status(sites)
    sites.ctl(change.format(soaking.name))
    sites.wait(30)
    assert soaking.versions == ["2.0"]

    partner.host.start()
    sites.wait_until(lambda: len(soaking.restarts) > 1, 200, 5)


@pytest.mark.parametrize("strategy", [TWO, None], ids=["staged", "unstaged"])
def test_members_whose_exporters_have_failed_take_turns(sites: Sites, strategy: dict[str, object] | None) -> None:
    pair = add_grouped_pair(sites)
    sites.start(TWO)
    for daemon in pair:
        sites.add_exporter(daemon).is_dead = True
    sites.wait_until(lambda: len(sites.fleet.root.node_ids("health = FAILED")) == 2, 120, 5)
    sites.wait(10)
    sites.push("2.0", strategy)
    wait_for_version(sites, "2.0", *pair)
    assert_never_down_together(*pair)
    assert not sites.fleet.root.attention("REDUNDANCY_GROUP_BLOCKED")


@pytest.mark.parametrize(
    "change",
    [
        "create policy global/{0} --version {0}=2.0 --soak-time 10s --yes",
        "create job global/{0} --action 'restart {0}' --soak-time 10s --yes",
        "create policy global/{0} --version {0}=2.0 --yes",
        "command restart oslo-a --component {0}",
    ],
    ids=["staged", "job", "unstaged", "command"],
)
def test_only_the_failed_exporter_of_the_last_serving_member_is_changed(sites: Sites, change: str) -> None:
    active, standby = add_grouped_pair(sites)
    exporter = sites.add_exporter(active)
    exporter.is_dead = True
    stop(sites, standby)
    sites.wait_until(lambda: sites.fleet.root.node_ids("id = oslo-a AND health = FAILED"), step_s=5)
    sites.ctl(change.format("sip"))
    sites.wait(30)
    assert not active.restarts
    if change.endswith("2.0 --soak-time 10s --yes"):
        assert "oslo-a, because oslo-b of redundancy group oslo is offline; repair" in get_status(sites)

    if change.startswith("command"):
        sites.wait(300)  # A node runs its commands in order, so the first one must expire.
    sites.ctl(change.format("exporter"))
    sites.wait_until(lambda: exporter.restarts, 60)
    assert not active.restarts


def test_a_change_that_interrupts_a_soak_waits_for_the_partner_of_every_soaking_component(sites: Sites) -> None:
    pair = add_grouped_pair(sites)
    exporters = {daemon: sites.add_exporter(daemon) for daemon in pair}
    sites.ctl("create policy global/app --version sip=1.0 --version exporter=1.0 --soak-time 10s --yes")
    sites.wait_until(lambda: sites.get_state("global/app") == "COMPLETED")
    sites.ctl("set policy global/app --version sip=2.0 --version exporter=2.0 --soak-time 86400s --yes")
    sites.wait(60)
    partner, soaking = sorted(pair, key=lambda daemon: daemon.version)
    fail(sites, partner)

    sites.ctl(f"set desired-state {soaking.name} --version exporter=2.1")
    sites.ctl("rollout override global/app --reason vulnerability")
    sites.wait(60)
    assert soaking.versions == ["2.0"]

    partner.crashes_on = "bad"
    sites.wait_until(lambda: exporters[soaking].version == "2.1", 180)


def test_a_drain_that_never_ends_raises_an_attention_item(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    probes = "controller.features.attention.probes"
    monkeypatch.setattr(f"{probes}.redundancy_groups.SLOW_CHANGE_MS", 90_000)
    pair, root = add_grouped_pair(sites), sites.fleet.root
    sites.start(ONE)
    for daemon in pair:
        daemon.is_warming_up = True
    sites.push("2.0", ONE)
    sites.wait(70)
    assert not root.attention("REDUNDANCY_GROUP_BLOCKED")
    sites.wait(60)
    (item,) = root.attention("REDUNDANCY_GROUP_BLOCKED")
    assert "of redundancy group oslo is draining (" in item.cause
    assert "warming up" in item.cause

    for daemon in pair:
        daemon.is_warming_up = False
    wait_for_version(sites, "2.0", *pair)


def test_an_exception_for_an_unknown_group_is_rejected(sites: Sites) -> None:
    add_grouped_pair(sites)
    sites.ctl("create domain north --parent global")
    sites.start(ONE)
    override = "rollout override global/sip --reason 'ticket 4711' --group"
    sites.ctl(f"{override} oslo")

    for options in ("olso", "oslo --in north"):
        assert "no such redundancy group" in sites.ctl(f"{override} {options}", code=None).err
    assert "redundancy group oslo" in sites.ctl("rollout status global/sip", code=None).err


def test_plans_and_commands_name_the_group_that_blocks_them(sites: Sites) -> None:
    _, standby = add_grouped_pair(sites)

    def list_plans() -> list[str]:
        changes = (
            "create policy global/sip --version sip=2.0 --soak-time 10s",
            "create policy global/sip --version sip=2.0",
            "create job global/restart --action 'restart sip'",
        )
        outputs = (sites.ctl(f"{change} --dry-run") for change in changes)
        return [output.out + output.err for output in outputs]

    assert not any("redundancy group" in plan for plan in list_plans())
    stop(sites, standby)
    for plan in list_plans():
        assert "oslo-a would wait, because oslo-b of redundancy group oslo is offline" in plan

    command = sites.ctl("command restart oslo-a --component sip --ttl 20s -o json").json["command"]
    for state in ("PENDING", "EXPIRED"):
        sites.wait(12)
        status = sites.ctl("get command", command["id"]).out
        assert state in status
        assert "blocked by redundancy group oslo" in status


def test_a_restored_controller_enforces_the_limit(sites: Sites) -> None:
    pair, root = add_grouped_pair(sites), sites.fleet.root
    for daemon in pair:
        daemon.has_calls = True
    sites.push("2.0", None)
    sites.wait_until(lambda: any(daemon.hook_calls for daemon in pair))
    root.restore(root.back_up())
    sites.wait(45)
    assert sum(bool(daemon.hook_calls) for daemon in pair) == 1
    for daemon in pair:
        daemon.has_calls = False

    wait_for_version(sites, "2.0", *pair)
    assert_never_down_together(*pair)


def test_an_air_gapped_zone_enforces_the_limit(sites: Sites) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    sites.ctl("set domain global --redundancy-label pair --yes")
    root.send_bundle(island)
    pair = sites.add_pair("oslo", island)
    sites.push("2.0", None)
    root.send_bundle(island)
    island.ctl("create policy island/routes --config sip:route=new --soak-time 10s --yes")

    wait_for_version(sites, "2.0", *pair)
    sites.wait_until(lambda: all("new" in daemon.config_file.read_text() for daemon in pair), 300, 5)
    assert_never_down_together(*pair)


def test_an_edit_that_waits_for_a_group_is_not_drift(sites: Sites) -> None:
    root, (_, standby) = sites.fleet.root, add_grouped_pair(sites)
    sites.push("1.0", None)
    sites.wait(60)
    stop(sites, standby)
    sites.push("2.0", None)
    sites.wait(30)

    assert root.node_ids("id = oslo-a AND drift.state = OUT_OF_DATE")
    assert not root.attention("NODE_DRIFT")
    assert "waiting for redundancy group oslo" in sites.ctl("get drift oslo-a").out
