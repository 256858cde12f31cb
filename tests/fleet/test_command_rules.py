"""Commands start in order and only while they are wanted, and their states say what happened."""

import shutil
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from souverix.v1 import command_pb2
from tests.fleet.applications import Application, Applications
from tests.fleet.fleet import RECONNECT_TIME_S, Fleet
from tests.fleet.runtime import Host
from tests.fleet.scripts import Behaviour, Ending, SimulatedScripts
from tests.fleet.sites import format_window


def add_node(fleet: Fleet, scripts: SimulatedScripts, settings: Any = None, **durations_s: float) -> Host:
    for name, duration_s in durations_s.items():
        scripts.add("n1", name, Behaviour(duration_s=duration_s, stdout="begun"))
    return fleet.add_node("n1", settings=scripts.allow("n1") | (settings or {}))


def run(fleet: Fleet, script: str, *options: str) -> str:
    """Issues a command, and returns its name."""
    return str(fleet.root.ctl("command run-script n1 -o json --script", script, *options).json["command"]["name"])


def get_delivery(fleet: Fleet, name: str) -> command_pb2.Delivery:
    reply: command_pb2.ListDeliveriesResponse = fleet.root.api.ListDeliveries(
        command_pb2.ListDeliveriesRequest(name=name)
    )
    (delivery,) = reply.deliveries
    return delivery


def get_status(fleet: Fleet, name: str) -> str:
    delivery = get_delivery(fleet, name)
    return f"{command_pb2.DeliveryState.Name(delivery.state).removeprefix('DELIVERY_STATE_')} {delivery.reason}".strip()


def list_runs(scripts: SimulatedScripts) -> list[str]:
    return [script_run.script for script_run in scripts.runs]


def test_commands_that_wait_for_a_window_keep_their_order_across_a_failover(
    fleet: Fleet, scripts: SimulatedScripts
) -> None:
    add_node(fleet, scripts, a=5, b=5, c=5, d=5, urgent=1)
    fleet.root.ctl("set domain global --yes --maintenance-window", format_window(2, 120))
    for script in "abcd":
        run(fleet, script, "--ttl=3h")
        fleet.advance(seconds=3)
    run(fleet, "urgent", "--override-constraints=outage")
    fleet.advance(seconds=3)
    assert list_runs(scripts) == ["urgent"]
    fleet.root.restart()
    fleet.advance(seconds=160)
    assert list_runs(scripts) == ["urgent", *"abcd"]
    assert all(earlier.end_s and earlier.end_s <= later.start_s for earlier, later in pairwise(scripts.runs))


def test_the_lifetime_limits_only_the_start_and_a_script_blocks_no_ping(
    fleet: Fleet, scripts: SimulatedScripts
) -> None:
    add_node(fleet, scripts, dump=20, upload=20)
    names = [run(fleet, script, "--ttl=30s") for script in ("dump", "upload", "dump")]
    fleet.root.ctl("command ping n1 --ttl=5s --wait")
    fleet.advance(seconds=34)
    assert [get_status(fleet, name) for name in names] == ["SUCCEEDED", "DISPATCHED RUNNING", "EXPIRED NOT_SENT"]
    fleet.advance(seconds=10)
    assert (get_status(fleet, names[1]), list_runs(scripts)) == ("SUCCEEDED", ["dump", "upload"])


def test_a_running_script_keeps_its_groups_permit_after_its_lifetime(fleet: Fleet, scripts: SimulatedScripts) -> None:
    fleet.root.ctl("set domain global --redundancy-label pair --yes")
    for node in ("n1", "n2"):
        scripts.add(node, "work", Behaviour(duration_s=150))
        fleet.add_node(node, settings=scripts.allow(node))
        fleet.root.ctl("label node", node, "pair=oslo")
    run(fleet, "work", "--ttl=10s")
    fleet.advance(seconds=5)
    fleet.root.ctl("command run-script n2 --script work --ttl=1h")
    fleet.advance(seconds=140)
    assert [script_run.node for script_run in scripts.runs] == ["n1"]
    fleet.advance(seconds=45)
    assert [script_run.node for script_run in scripts.runs] == ["n1", "n2"]


def test_an_interrupted_script_returns_its_permit_while_it_waits(fleet: Fleet, scripts: SimulatedScripts) -> None:
    fleet.root.ctl("set domain global --redundancy-label pair --yes")
    hosts = {}
    for node in ("n1", "n2"):
        scripts.add(node, "work", Behaviour(duration_s=50))
        hosts[node] = fleet.add_node(node, settings=scripts.allow(node))
        fleet.root.ctl("label node", node, "pair=oslo")
    name = run(fleet, "work", "--ttl=10h")
    fleet.advance(seconds=5)
    fleet.root.ctl("set domain global --yes --maintenance-window", format_window(120, 180))
    hosts["n1"].restart()
    fleet.root.ctl("command run-script n2 --script work --ttl=1h --override-constraints=urgent")
    fleet.advance(seconds=200)
    assert [script_run.node for script_run in scripts.runs] == ["n1", "n2"]
    assert get_status(fleet, name) == "DISPATCHED NODE_MUST_NOT_CHANGE"


def test_a_script_that_takes_the_host_down_is_repeated_once(fleet: Fleet, scripts: SimulatedScripts) -> None:
    node = add_node(fleet, scripts, reboot=100)
    name = run(fleet, "reboot", "--ttl=1h")
    for _ in range(4):
        fleet.advance(seconds=4)
        node.restart()
    assert (get_status(fleet, name), len(scripts.runs)) == ("FAILED INTERRUPTED", 2)


def test_a_restart_does_not_start_from_disk_after_a_reboot(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    restarts: list[str] = []
    application = Application(on_restart=lambda: restarts.append("app"))
    node = fleet.add_node("n1", settings=Applications(monkeypatch).add("n1", application))
    name = fleet.root.ctl("command restart n1 --component app --at-most-once -o json").json["command"]["name"]
    fleet.advance(seconds=0.1)
    assert (get_status(fleet, name), restarts) == ("DISPATCHED", [])
    node.kill()
    fleet.advance(seconds=30)
    node.start()
    fleet.advance(seconds=30)
    assert (get_status(fleet, name), restarts) == ("CANCELLED WITHDRAWN", [])


def test_cancelling_stops_a_script_and_keeps_its_output(fleet: Fleet, scripts: SimulatedScripts) -> None:
    add_node(fleet, scripts, work=100)
    name = run(fleet, "work")
    fleet.advance(seconds=2)
    fleet.root.ctl("command cancel", name)
    fleet.advance(seconds=2)
    assert (get_status(fleet, name), get_delivery(fleet, name).script_result.stdout) == ("CANCELLED", "begun")
    assert [script_run.ending for script_run in scripts.runs] == [Ending.CANCELLED]


def test_a_cancelled_script_is_not_started_again_after_a_crash(fleet: Fleet, scripts: SimulatedScripts) -> None:
    node = add_node(fleet, scripts, reboot=100)
    name = run(fleet, "reboot", "--ttl=1h")
    fleet.advance(seconds=2)
    node.stop()
    fleet.root.ctl("command cancel", name)
    node.start()
    fleet.advance(seconds=5)
    assert (get_status(fleet, name), len(scripts.runs)) == ("FAILED INTERRUPTED", 1)


def test_a_host_without_a_hardware_clock_starts_no_expired_command(fleet: Fleet, scripts: SimulatedScripts) -> None:
    node = add_node(fleet, scripts, work=100)
    name = run(fleet, "work")
    fleet.advance(seconds=2)
    node.stop()
    fleet.clock.block(seconds=6 * 3600)
    fleet.advance(seconds=70)
    assert get_status(fleet, name) == "INDETERMINATE NO_ANSWER"
    node.clock_skew_s = -6 * 3600  # The host boots with the time that it last saved.
    node.start()
    fleet.advance(seconds=10)
    assert (get_status(fleet, name), len(scripts.runs)) == ("FAILED INTERRUPTED", 1)


def test_a_reverted_agent_neither_repeats_nor_denies_an_at_most_once_command(
    fleet: Fleet, scripts: SimulatedScripts, tmp_path: Path
) -> None:
    node = add_node(fleet, scripts, work=100)
    node.stop()
    snapshot = shutil.copytree(node.data_dir, tmp_path / "snapshot")
    node.start()
    name = run(fleet, "work", "--at-most-once")
    fleet.advance(seconds=3)
    node.stop()
    shutil.rmtree(node.data_dir)
    shutil.copytree(snapshot, node.data_dir)
    node.start()
    fleet.advance(seconds=20)
    assert (get_status(fleet, name), len(scripts.runs)) == ("INDETERMINATE NO_RECORD", 1)


def test_a_restored_controller_does_not_expire_a_command_that_has_run(fleet: Fleet, scripts: SimulatedScripts) -> None:
    node = add_node(fleet, scripts, work=1)
    node.stop()
    name = run(fleet, "work", "--ttl=20s")
    backup = fleet.root.back_up()
    node.start()
    fleet.advance(seconds=25)
    fleet.root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert (get_status(fleet, name), len(scripts.runs)) == ("SUCCEEDED", 1)


def test_a_change_behind_a_forgotten_script_does_not_start_after_its_window(
    fleet: Fleet, scripts: SimulatedScripts
) -> None:
    add_node(fleet, scripts, forgotten=RECONNECT_TIME_S + 20, held=1)
    backup = fleet.root.back_up()
    run(fleet, "forgotten")
    fleet.advance(seconds=1)
    fleet.root.restore(backup)
    name = run(fleet, "held", "--ttl=1h")
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert get_delivery(fleet, name).attempts == 1
    fleet.root.ctl("set domain global --yes --maintenance-window", format_window(120, 180))
    fleet.advance(seconds=25)
    assert (get_status(fleet, name), list_runs(scripts)) == ("DISPATCHED NODE_MUST_NOT_CHANGE", ["forgotten"])


def test_a_scheduled_node_runs_several_commands_in_one_connection(fleet: Fleet, scripts: SimulatedScripts) -> None:
    add_node(fleet, scripts, {"connect_interval_s": 60}, a=1, b=0, c=1)
    fleet.advance(seconds=10)
    names = [run(fleet, script) for script in "abc"]
    assert list_runs(scripts) == []
    fleet.advance(seconds=60)
    assert ({get_status(fleet, name) for name in names}, list_runs(scripts)) == ({"SUCCEEDED"}, [*"abc"])


def test_a_job_starts_on_no_node_after_its_deadline(fleet: Fleet, scripts: SimulatedScripts) -> None:
    add_node(fleet, scripts, slow=20, quick=1)
    run(fleet, "slow")
    fleet.root.ctl("create job global/late --ttl 10s --yes --action 'run-script quick'")
    fleet.advance(seconds=30)

    assert list_runs(scripts) == ["slow"]
    assert "1 EXPIRED" in fleet.root.ctl("get commands").out


def test_a_scheduled_node_disconnects_after_a_restore_has_lost_its_command(
    fleet: Fleet, scripts: SimulatedScripts
) -> None:
    node = add_node(fleet, scripts, {"connect_interval_s": 60}, work=20)
    backup = fleet.root.back_up()
    run(fleet, "work")
    while not scripts.runs:
        fleet.advance(seconds=5)
    fleet.root.restore(backup)
    closed_count = node.log.count("scheduled_connection_closed")
    fleet.advance(seconds=RECONNECT_TIME_S + 30)
    assert node.log.count("scheduled_connection_closed") > closed_count


@pytest.mark.parametrize("obstacle", ["pause", "window"])
def test_a_jobs_waiting_command_is_withdrawn_until_the_job_may_continue(
    fleet: Fleet, scripts: SimulatedScripts, obstacle: str
) -> None:
    root = fleet.root
    add_node(fleet, scripts, earlier=20, work=1)
    run(fleet, "earlier")
    root.ctl("create job global/work --action 'run-script work' --soak-time 1s")
    fleet.advance(seconds=10)
    (command,) = root.api.ListCommands(command_pb2.ListCommandsRequest(job="domains/global/jobs/work")).commands
    if obstacle == "pause":
        root.ctl("rollout pause --job global/work")
    else:
        root.ctl("set domain global --yes --maintenance-window", format_window(120, 180))
    fleet.advance(seconds=20)
    assert (get_status(fleet, command.name), list_runs(scripts)) == ("CANCELLED WITHDRAWN", ["earlier"])

    if obstacle == "pause":
        root.ctl("rollout resume --job global/work")
    else:
        root.ctl("set domain global --yes --maintenance-window", format_window(-10, 180))
    fleet.advance(seconds=30)
    assert list_runs(scripts) == ["earlier", "work"]
    assert "COMPLETED" in root.ctl("rollout status --job global/work").out
