"""A node that loses its link does not start a change after its window has ended or a freeze has begun."""

import time
from datetime import UTC, datetime

import pytest

from controller.nodelink.link import Link
from souverix.agent.v1.nodelink_pb2 import ConnectResponse
from souverix.v1.command_pb2 import ListCommandsRequest
from tests.fleet.old_agents import omit_from_hello
from tests.fleet.sites import Daemon, Sites, Strategy, format_window

STRATEGY: Strategy = {"maxUnavailable": 1, "soakTime": "10s"}

#: Later than the deadline that `freeze_soon` and `close_window_soon` set.
LATE_S = 130


@pytest.fixture(autouse=True)
def _shorten_update_estimate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.fleet.desired.change_rules.DEFAULT_UPDATE_S", 10)
    monkeypatch.setattr("controller.features.rollouts.waves.DEFAULT_UPDATE_S", 10)


@pytest.fixture
def specs(monkeypatch: pytest.MonkeyPatch) -> list[ConnectResponse]:
    """The frames with a component's spec that controllers have sent."""
    frames, send = list[ConnectResponse](), Link.send

    def record(link: Link, frame: ConnectResponse) -> bool:
        if frame.desired_state.components:
            frames.append(frame)
        return send(link, frame)

    monkeypatch.setattr(Link, "send", record)
    return frames


def freeze_soon(sites: Sites) -> None:
    """Declares a freeze that begins in 100 s, and lasts for 150 s."""
    times = (datetime.fromtimestamp(int(time.time()) + delay_s, UTC).isoformat() for delay_s in (100, 250))
    sites.ctl("set domain global --yes --freeze", f"{'/'.join(times)} audit")


def close_window_soon(sites: Sites) -> None:
    """Declares a window that ends in one or two minutes, and another that starts two minutes later."""
    sites.ctl("set domain global --yes --maintenance-window", f"{format_window(-5, 2)}, {format_window(4, 60)}")


def stay_offline_past_deadline(sites: Sites, node: Daemon) -> None:
    """Disconnects a node, and lets its calls and downloads end too late."""
    sites.fleet.partition(node.host)
    sites.wait(LATE_S)
    node.has_calls = node.is_downloading = False
    sites.wait(40)


@pytest.mark.parametrize("strategy", [STRATEGY, None], ids=["step", "edit"])
def test_a_postponed_update_waits_for_the_next_window(sites: Sites, strategy: Strategy | None) -> None:
    node = sites.add_node("n1")
    if strategy:
        sites.start(strategy)
    node.has_calls, node.host.clock_skew_s = True, -7200
    close_window_soon(sites)
    sites.push("2.0", strategy)
    sites.wait_until(lambda: node.hook_calls, timeout_s=30)

    stay_offline_past_deadline(sites, node)
    assert (node.versions, node.hook_calls[-1]) == ([], "cancel-change")

    node.host.clock_skew_s = 0  # Otherwise, the controller's certificate is not valid yet.
    sites.fleet.heal(node.host)
    sites.wait_until(lambda: node.versions == ["2.0"], timeout_s=300, step_s=10)
    if strategy:
        sites.wait_until(lambda: sites.get_state() == "COMPLETED", timeout_s=120, step_s=10)


def test_a_download_keeps_its_deadline_across_a_restart_of_the_agent(sites: Sites) -> None:
    node = sites.add_node("n1")
    node.is_downloading = True
    sites.push("2.0", None)
    sites.wait(5)
    freeze_soon(sites)
    sites.wait(5)
    sites.fleet.partition(node.host)
    node.host.restart()

    stay_offline_past_deadline(sites, node)
    assert not node.versions

    sites.wait(80)
    sites.fleet.heal(node.host)
    sites.wait_until(lambda: node.versions == ["2.0"], timeout_s=200, step_s=10)


def test_a_disconnected_node_starts_before_the_deadline_and_rolls_back_after_it(sites: Sites) -> None:
    strategy = STRATEGY | {"soakTime": "600s"}
    node = sites.add_node("n1")
    sites.start(strategy)
    node.has_calls, node.host.clock_skew_s = True, 7200
    freeze_soon(sites)
    sites.push("2.0", strategy)
    sites.wait_until(lambda: node.hook_calls, timeout_s=30)
    sites.fleet.partition(node.host)
    node.host.restart()
    node.has_calls = False
    sites.wait(LATE_S)
    assert node.versions == ["2.0"]

    node.crashes_on = "2.0"
    sites.wait_until(lambda: node.versions == ["2.0", "1.0"], timeout_s=100, step_s=10)


@pytest.mark.parametrize("is_freeze_known", [True, False], ids=["freeze first", "command first"])
def test_a_postponed_restart_is_cancelled(sites: Sites, is_freeze_known: bool) -> None:
    node = sites.add_node("n1")
    node.has_calls = True
    if is_freeze_known:
        freeze_soon(sites)
    sites.ctl("command restart n1 --component sip --yes")
    sites.wait(0.2)
    if not is_freeze_known:
        sites.wait_until(lambda: node.hook_calls)
        freeze_soon(sites)
        sites.wait(5)

    stay_offline_past_deadline(sites, node)
    assert (node.versions, node.hook_calls[-1]) == ([], "cancel-change")

    sites.fleet.heal(node.host)
    api = sites.fleet.root.api
    sites.wait_until(lambda: api.ListCommands(ListCommandsRequest()).commands[0].deliveries.cancelled, step_s=10)


def test_a_job_repeats_its_expired_restart_after_the_freeze(sites: Sites) -> None:
    node = sites.add_node("n1")
    node.has_calls = True
    freeze_soon(sites)
    sites.ctl("create job global/restart --soak-time 10s --yes --action", "restart sip")
    sites.wait_until(lambda: node.hook_calls, timeout_s=60)

    stay_offline_past_deadline(sites, node)
    assert not node.versions

    sites.fleet.heal(node.host)
    sites.wait_until(lambda: "COMPLETED" in sites.ctl("get jobs").out, timeout_s=300, step_s=20)
    assert node.versions == ["1.0"]


def test_a_disconnected_node_still_repairs_drift_after_the_deadline(sites: Sites) -> None:
    node = sites.add_node("n1")
    sites.ctl("set domain global --drift-correction correct --yes")
    freeze_soon(sites)
    sites.push("2.0", None)
    sites.wait_until(lambda: node.versions, timeout_s=30)
    stay_offline_past_deadline(sites, node)

    node.version = "0.9"
    sites.wait(70)

    assert node.versions == ["2.0", "2.0"]


def test_a_spec_is_not_resent_while_its_deadline_approaches(sites: Sites, specs: list[ConnectResponse]) -> None:
    node = sites.add_node("n1")
    node.has_calls = True
    freeze_soon(sites)
    sites.push("2.0", None)
    sites.wait(10)
    sites.ctl("label node n1 rack=7")
    sites.fleet.root.restart()
    sites.wait(50)

    assert [list(frame.desired_state.start_deadlines) for frame in specs] == [["sip"]]


def test_an_agent_without_support_gets_no_deadline(
    sites: Sites, specs: list[ConnectResponse], monkeypatch: pytest.MonkeyPatch
) -> None:
    omit_from_hello(monkeypatch, "supports_start_deadlines")
    node = sites.add_node("n1")
    freeze_soon(sites)
    sites.push("2.0", None)
    sites.wait_until(lambda: node.versions, timeout_s=30)

    assert not any(frame.desired_state.start_deadlines for frame in specs)


def test_a_postponed_restart_runs_if_its_freeze_was_removed(sites: Sites) -> None:
    node = sites.add_node("n1")
    node.has_calls = True
    freeze_soon(sites)
    sites.ctl("command restart n1 --component sip --yes")
    sites.wait_until(lambda: node.hook_calls, timeout_s=30)
    sites.wait(5)

    sites.ctl("set domain global --yes --freeze none")
    sites.wait(130)
    node.has_calls = False

    sites.wait_until(lambda: node.restarts, timeout_s=60)
