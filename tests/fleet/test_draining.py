"""A node that waits for its calls to end has neither started nor failed its update."""

import time
from itertools import groupby

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1.command_pb2 import ListCommandsRequest
from tests.fleet.sites import Daemon, Sites, Strategy, format_window
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas

STRATEGY: Strategy = {"maxUnavailable": 1, "soakTime": "10s", "nodeTimeout": "50s"}
POLICY, JOB = "global/sip", "--job global/restart"
CANCELLED = ["before-change", "cancel-change"]
CHANGED = ["before-change", "after-change"]

#: Shortened, because virtual minutes are expensive.
MAX_POSTPONED_S = 60


@pytest.fixture(autouse=True)
def _shorten_command_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("souverix.node.work.commands.MAX_POSTPONED_S", MAX_POSTPONED_S)


def list_verbs(daemon: Daemon) -> list[str]:
    """Returns the hook's calls without repetitions."""
    return [verb for verb, _ in groupby(daemon.hook_calls)]


def get_status(sites: Sites, rollout: str) -> str:
    return sites.ctl(f"rollout status {rollout}", code=None).out


def start_drain(sites: Sites, rollout: str) -> Daemon:
    """Returns a node that is draining for version 2.0, or for a restart job."""
    busy = sites.add_node("n1")
    sites.start(STRATEGY)
    busy.has_calls = True
    if rollout == JOB:
        options = "--soak-time 10s --node-timeout 50s --yes"
        sites.ctl("create job global/restart --action", "restart sip", *options.split())
    else:
        sites.push("2.0", STRATEGY)
    sites.wait_until(lambda: "DRAINING" in get_status(sites, rollout), step_s=10)
    return busy


def wait_for_withdrawal(sites: Sites, busy: Daemon, rollout: str) -> None:
    """Waits until the application has been told and the slot is free, and checks that nothing follows."""
    sites.wait_until(lambda: list_verbs(busy) == CANCELLED, timeout_s=120)
    busy.has_calls = False
    sites.wait(50)
    assert (busy.versions, list_verbs(busy)) == ([], CANCELLED)
    status = get_status(sites, rollout)
    assert not any(state in status for state in ("DRAINING", "UPDATING", "SILENT", "FAILED"))


def wait_for_completion(sites: Sites, busy: Daemon, rollout: str) -> None:
    sites.wait_until(lambda: "COMPLETED" in get_status(sites, rollout), timeout_s=300, step_s=10)
    assert busy.versions == ["1.0" if rollout == JOB else "2.0"]
    assert "FAILED" not in get_status(sites, rollout)


@pytest.mark.parametrize("rollout", [POLICY, JOB])
def test_a_long_call_is_not_a_failure(sites: Sites, rollout: str) -> None:
    busy = start_drain(sites, rollout)
    sites.wait(MAX_POSTPONED_S + 30)

    status = get_status(sites, rollout)
    assert "RUNNING" in status
    assert "DRAINING  postponed by sip: calls in progress" in status
    assert sites.fleet.root.node("n1").actual_state.components[0].HasField("drain")
    busy.has_calls = False
    wait_for_completion(sites, busy, rollout)
    assert list_verbs(busy) == CHANGED


def test_a_draining_node_keeps_its_slot(sites: Sites) -> None:
    daemons = [sites.add_node("n1"), sites.add_node("n2")]
    sites.start(STRATEGY)
    for daemon in daemons:
        daemon.has_calls = True
    sites.push("2.0", STRATEGY)
    sites.wait(100)
    assert sorted(map(list_verbs, daemons)) == [[], ["before-change"]]


def test_a_draining_node_does_not_install_a_release_that_has_paused_the_rollout(sites: Sites) -> None:
    sites.add_node("n1")
    busy, strategy = sites.add_node("n2"), {"soakTime": "10s"}
    sites.start(strategy)
    busy.has_calls = True
    sites.push("2.0-bad", strategy)
    sites.wait_until(lambda: sites.get_state() == "PAUSED" and busy.hook_calls, step_s=10)
    sites.wait(10)
    busy.has_calls = False
    sites.wait(50)
    assert (busy.versions, list_verbs(busy)) == ([], CANCELLED)


@pytest.mark.parametrize("rollout", [POLICY, JOB])
def test_a_pause_withdraws_the_step_until_it_is_resumed(sites: Sites, rollout: str) -> None:
    sites.ctl("set domain global --drift-correction correct --yes")
    busy = start_drain(sites, rollout)
    sites.wait(60)  # The job's command has expired.
    sites.ctl(f"rollout pause {rollout}")
    wait_for_withdrawal(sites, busy, rollout)
    assert "the rollout is paused" in get_status(sites, rollout)

    sites.ctl(f"rollout resume {rollout}")
    wait_for_completion(sites, busy, rollout)
    assert list_verbs(busy) == CANCELLED + CHANGED


@pytest.mark.parametrize("rollout", [POLICY, JOB])
def test_an_abort_ends_the_drain(sites: Sites, rollout: str) -> None:
    busy = start_drain(sites, rollout)
    sites.ctl(f"rollout abort {rollout}")
    wait_for_withdrawal(sites, busy, rollout)


@pytest.mark.parametrize("rollout", [POLICY, JOB])
def test_a_freeze_defers_the_step(sites: Sites, rollout: str) -> None:
    busy = start_drain(sites, rollout)
    days = (time.strftime("%Y-%m-%d", time.gmtime(time.time() + 86_400 * day)) for day in (-1, 2))
    sites.ctl("set domain global --yes --freeze", f"{'/'.join(days)} holidays")
    wait_for_withdrawal(sites, busy, rollout)
    assert "frozen: holidays" in get_status(sites, rollout)


def test_a_closing_window_defers_the_step(sites: Sites) -> None:
    busy = start_drain(sites, POLICY)
    sites.ctl("set domain global --yes --maintenance-window", format_window(-10, 12))
    sites.wait(30)  # An update is expected to take ten minutes, so it still fits.
    assert list_verbs(busy) == ["before-change"]
    sites.wait(60)
    wait_for_withdrawal(sites, busy, POLICY)
    assert "DEFERRED" in get_status(sites, POLICY)


@pytest.mark.parametrize("rollout", [POLICY, JOB])
def test_a_step_that_starts_before_the_withdrawal_arrives_is_followed_to_its_end(sites: Sites, rollout: str) -> None:
    busy = start_drain(sites, rollout)
    sites.fleet.partition(busy.host)
    sites.ctl(f"rollout pause {rollout}")
    busy.has_calls = False
    sites.wait_until(lambda: busy.versions)
    assert "withdrawing the update" in get_status(sites, rollout)
    sites.fleet.heal(busy.host)

    sites.wait_until(lambda: "100%" in get_status(sites, rollout), step_s=10)
    sites.ctl(f"rollout resume {rollout}")
    wait_for_completion(sites, busy, rollout)
    assert list_verbs(busy) == CHANGED


@pytest.mark.parametrize("rollout", [POLICY, JOB])
def test_a_withdrawal_survives_a_failover_and_an_agent_restart(
    sites: Sites, monkeypatch: pytest.MonkeyPatch, rollout: str
) -> None:
    share_logs_between_replicas(monkeypatch)
    sites.fleet.root.restart()
    busy = start_drain(sites, rollout)
    busy.host.stop()
    sites.ctl(f"rollout pause {rollout}")
    with fail_over_to_standby(sites.fleet.root):
        sites.wait(1)
    busy.host.start()
    wait_for_withdrawal(sites, busy, rollout)


def test_a_job_runs_once_if_the_agent_restarts_after_the_command_has_expired(sites: Sites) -> None:
    busy = start_drain(sites, JOB)
    sites.wait(55)
    busy.host.restart()
    sites.wait_until(lambda: list_verbs(busy) == [*CANCELLED, "before-change"], timeout_s=90)
    sites.wait(5)
    busy.has_calls = False
    wait_for_completion(sites, busy, JOB)


def test_a_draining_node_that_stays_offline_becomes_silent(sites: Sites) -> None:
    busy = start_drain(sites, POLICY)
    busy.host.stop()
    sites.wait_until(lambda: "SILENT" in get_status(sites, POLICY), step_s=20)
    busy.host.start()
    wait_for_withdrawal(sites, busy, POLICY)  # The silent node has paused the rollout.


def test_a_withdrawal_restores_the_earlier_failure(sites: Sites) -> None:
    busy = sites.add_node("n1")
    sites.start(STRATEGY)
    sites.push("2.0-bad", STRATEGY)
    sites.wait_until(lambda: sites.get_state() == "PAUSED" and busy.is_up, step_s=10)
    sites.wait(40)
    (failed_step,) = sites.fleet.root.node("n1").steps
    busy.has_calls = True
    sites.push("3.0", STRATEGY)
    sites.wait_until(lambda: "DRAINING" in get_status(sites, POLICY), step_s=10)
    sites.ctl(f"rollout pause {POLICY}")
    sites.wait(90)
    assert list(sites.fleet.root.node("n1").steps) == [failed_step]


def test_a_draining_job_lets_other_commands_run(sites: Sites) -> None:
    busy = start_drain(sites, JOB)
    sites.wait(MAX_POSTPONED_S)
    sites.ctl("command ping n1 --wait")
    assert list_verbs(busy) == ["before-change"]
    sites.ctl("command restart n1 --component unknown --wait", code=ExitCode.FAILED)
    sites.wait_until(lambda: list_verbs(busy) == [*CANCELLED, "before-change"], timeout_s=90)
    sites.wait(5)
    busy.has_calls = False
    wait_for_completion(sites, busy, JOB)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_postponed_restart_command_ends_its_drain(sites: Sites, is_cancelled: bool) -> None:
    busy = sites.add_node("n1")
    busy.has_calls = True
    sites.ctl("command restart n1 --component sip")
    sites.wait_until(lambda: busy.hook_calls)
    (command,) = sites.fleet.root.api.ListCommands(ListCommandsRequest()).commands
    if is_cancelled:
        sites.ctl("command cancel", command.id)
    sites.wait(5 if is_cancelled else MAX_POSTPONED_S + 5)
    busy.has_calls = False
    sites.wait(60)
    assert (busy.versions, list_verbs(busy)) == ([], CANCELLED)
    (command,) = sites.fleet.root.api.ListCommands(ListCommandsRequest()).commands
    assert command.deliveries.cancelled == 1


def test_a_pause_after_an_abort_does_not_interrupt_the_drain_of_a_rollback(sites: Sites) -> None:
    updated, busy = sites.add_node("n1"), sites.add_node("n2")
    sites.start(strategy := STRATEGY | {"maxUnavailable": 2})
    busy.has_calls = True  # Keeps the revision from becoming stable.
    sites.push("2.0", strategy)
    sites.wait_until(lambda: "SUCCEEDED" in sites.ctl("get node n1 -o json").out, step_s=10)
    sites.wait(20)
    updated.has_calls = True
    updated.hook_calls.clear()
    sites.ctl(f"rollout abort {POLICY}")
    sites.ctl(f"rollout pause {POLICY}")
    sites.wait(70)
    assert list_verbs(updated) == ["before-change"]

    updated.has_calls = False
    sites.wait_until(lambda: updated.versions == ["2.0", "1.0"], timeout_s=120, step_s=10)
