"""A node starts a change only while the gate allows it, even if it has already received the change."""

import asyncio

import pytest

from controller.nodelink import command_dispatch
from controller.replica.retrying_commits import commit
from controller.sync.driver import SessionDriver
from federation.sync.effects import Ingest
from tests.fleet.sites import Daemon, Sites, format_window

STRATEGY = {"maxUnavailable": 1, "soakTime": "10s"}

QUARANTINE = "set lifecycle n1 quarantine --reason 'broken seal' --exit-condition inspected"
MAINTENANCE = "set lifecycle n1 enter-maintenance --duration 4h --reason 'replace fan'"
FREEZE = "set domain global --freeze '2020-01-01/2099-01-01 audit' --yes"


def stop_during_drain(sites: Sites, node: Daemon, command: str) -> None:
    """Runs `command` while the node drains, and ends the node's calls more than a minute later."""
    sites.wait_until(lambda: node.hook_calls, timeout_s=120)
    sites.wait(5)
    sites.ctl(command)
    sites.wait(70)
    assert not node.restarts, "set-up failed: the hook did not postpone the change"
    node.has_calls = False
    sites.wait(60)


@pytest.mark.parametrize("command", [QUARANTINE, MAINTENANCE], ids=["quarantine", "maintenance"])
def test_a_node_that_is_taken_out_of_service_does_not_start_a_postponed_rollout_step(
    sites: Sites, command: str
) -> None:
    """The same edit to a policy without a strategy is withdrawn."""
    node = sites.add_node("n1")
    sites.start(STRATEGY)
    node.has_calls = True
    sites.push("2.0", STRATEGY)

    stop_during_drain(sites, node, command)

    assert node.version == "1.0"


def test_a_command_is_not_sent_if_a_quarantine_overtakes_its_delivery_record(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def commit_slowly(*arguments) -> None:
        await asyncio.sleep(5)
        await commit(*arguments)

    node = sites.add_node("n1")
    node.host.stop()
    sites.ctl("command restart n1 --component sip --yes")
    sites.wait(5)
    monkeypatch.setattr(command_dispatch, "commit", commit_slowly)
    node.host.start()
    sites.wait(3)

    sites.ctl(QUARANTINE)
    sites.wait(60)

    assert not node.restarts
    assert "1 REJECTED" in sites.ctl("get commands").out


def test_a_stuck_step_does_not_hide_the_guard_of_its_component(sites: Sites) -> None:
    node = sites.add_node("n1")
    node.crashes_on = "."
    sites.push("2.0", STRATEGY | {"onFailure": "abort"})
    sites.ctl("create policy global/routes --config sip:route=new --max-unavailable 1 --soak-time 10s --yes")
    sites.wait_until(lambda: sites.get_state() == "ABORTED", step_s=20)
    sites.wait(30)

    guarded = sites.fleet.root.node("n1")

    assert [step.state for step in guarded.steps if step.source.endswith("/sip")] == ["stuck"]
    assert any(not wait.source and "no longer declared" in wait.message for wait in guarded.waits)


def test_a_postponed_restart_command_does_not_start_during_a_freeze(sites: Sites) -> None:
    """The same restart from a job is withdrawn, and so is this command if a redundant partner fails."""
    node = sites.add_node("n1")
    node.has_calls = True
    sites.ctl("command restart n1 --component sip --yes")

    stop_during_drain(sites, node, FREEZE)

    assert not node.restarts


def test_a_postponed_restart_does_not_start_after_its_window_has_closed(sites: Sites) -> None:
    node = sites.add_node("n1")
    sites.push("2.0", None)  # Afterwards, the node's changes are expected to take seconds.
    sites.wait(60)
    node.restarts.clear()
    node.hook_calls.clear()
    sites.ctl("set domain global --yes --maintenance-window", format_window(-10, 4))
    node.has_calls = True
    sites.ctl("command restart n1 --component sip")
    sites.wait_until(lambda: node.hook_calls, timeout_s=30)

    sites.fleet.clock.block(seconds=300)
    sites.wait(30)  # The window has been closed for at least 90 seconds.
    node.has_calls = False
    sites.wait(45)

    assert not node.restarts


def test_a_pair_keeps_one_member_if_its_master_of_record_is_upstream(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.ctl("set domain global --redundancy-label pair --yes")
    first, second = sites.add_pair("oslo", zone)
    sites.ctl("federation transfer-authority zone --to global-control --reason 'central operation'")
    strategy = STRATEGY | {"waves": [{"nodeFilter": "id = oslo-a"}]}
    sites.start(strategy)
    ingest = SessionDriver._ingest  # noqa: SLF001

    async def ingest_a_second_later(self: SessionDriver, effect: Ingest) -> None:
        await asyncio.sleep(1)
        await ingest(self, effect)

    monkeypatch.setattr(SessionDriver, "_ingest", ingest_a_second_later)  # A slow link.

    sites.push("2.0", strategy)
    zone.ctl("command restart oslo-b --component sip")

    assert sites.measure_outage_s(first, second, seconds=45) == 0, (first.restarts, second.restarts)
