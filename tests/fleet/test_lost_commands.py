"""A command that a restore has lost keeps its node unavailable in its redundancy group, until it ends."""

from pathlib import Path

import pytest

from tests.fleet.fleet import Controller, Fleet
from tests.fleet.old_agents import omit_from_hello
from tests.fleet.runtime import Host
from tests.fleet.scripts import Behaviour, SimulatedScripts
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas

DURATION_S = 400


class Pair:
    """The nodes `a` and `b` of a disconnected zone, which has a backup from before any command."""

    def __init__(self, fleet: Fleet, scripts: SimulatedScripts) -> None:
        self.fleet, self.scripts = fleet, scripts
        self.zone: Controller = fleet.add_controller("zone")
        self.zone.ctl("set domain zone --redundancy-label pair --yes")
        self.hosts: dict[str, Host] = {}
        for node in ("a", "b"):
            scripts.add(node, "reindex", Behaviour(duration_s=DURATION_S), timeout_s=1800)
            scripts.add(node, "trace", Behaviour(duration_s=DURATION_S), timeout_s=1800, read_only=True)
            self.hosts[node] = fleet.add_node(node, self.zone, settings=scripts.allow(node))
            self.zone.ctl("label node", node, "pair=oslo")
        fleet.advance(seconds=5)
        self.backup: Path = self.zone.back_up()
        fleet.partition(self.zone)

    def run(self, node: str, script: str, *, seconds: int) -> None:
        """Issues a script, and runs the fleet for a period."""
        options = ["--read-only"] if script == "trace" else []
        self.zone.ctl("command run-script", node, "--script", script, "--ttl", "2h", *options)
        self.fleet.advance(seconds=seconds)

    def list_running(self) -> list[str]:
        return [run.node for run in self.scripts.runs if run.end_s is None]

    def check_that_b_follows_a(self) -> None:
        assert self.list_running() == ["a"]
        self.fleet.advance(seconds=DURATION_S - 50)
        first, second = self.scripts.runs
        assert first.end_s is not None
        assert first.end_s <= second.start_s <= first.end_s + 60


@pytest.fixture
def pair(fleet: Fleet, scripts: SimulatedScripts, monkeypatch: pytest.MonkeyPatch) -> Pair:
    share_logs_between_replicas(monkeypatch)
    return Pair(fleet, scripts)


@pytest.mark.parametrize("is_agent_old", [False, True])
def test_a_script_waits_for_the_partners_lost_script_across_a_failover(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, is_agent_old: bool
) -> None:
    if is_agent_old:
        omit_from_hello(monkeypatch, "running_changes")
    pair.run("a", "reindex", seconds=5)
    pair.zone.restore(pair.backup)
    pair.fleet.advance(seconds=90)

    pair.run("b", "reindex", seconds=30)
    with fail_over_to_standby(pair.zone):
        pair.fleet.advance(seconds=5)
    pair.fleet.advance(seconds=60)

    pair.check_that_b_follows_a()


def test_a_script_waits_for_a_partner_that_returns_late_with_a_lost_script(pair: Pair) -> None:
    pair.run("a", "reindex", seconds=5)
    pair.fleet.partition(pair.hosts["a"])
    pair.zone.restore(pair.backup)
    pair.fleet.advance(seconds=1)

    pair.run("b", "reindex", seconds=120)
    pair.fleet.heal(pair.hosts["a"])
    pair.fleet.advance(seconds=60)

    pair.check_that_b_follows_a()


def test_a_lost_read_only_script_does_not_block_the_group(pair: Pair) -> None:
    pair.run("a", "trace", seconds=5)
    pair.zone.restore(pair.backup)
    pair.fleet.advance(seconds=90)

    pair.run("b", "reindex", seconds=5)

    assert pair.list_running() == ["a", "b"]


def test_an_old_agents_read_only_script_does_not_block_the_group_after_a_reconnection(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    omit_from_hello(monkeypatch, "running_changes")
    pair.run("a", "trace", seconds=5)
    pair.zone.restart()
    pair.fleet.advance(seconds=60)

    pair.run("b", "reindex", seconds=5)

    assert pair.list_running() == ["a", "b"]


def test_a_running_script_keeps_its_permit_when_the_dispatchers_inbox_overflows(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair.run("a", "reindex", seconds=5)
    pair.zone.ctl("set domain zone --freeze '2020-01-01/2099-01-01 election' --yes")
    with monkeypatch.context() as patch:
        patch.setattr("controller.nodelink.command_dispatch.MAX_INBOX", 0)
        pair.fleet.add_node("c", pair.zone)
        pair.fleet.advance(seconds=5)

    pair.zone.ctl("command run-script b --script reindex --ttl 2h --override-constraints outage")
    pair.fleet.advance(seconds=180)

    pair.check_that_b_follows_a()


def test_a_script_waits_for_a_scheduled_partner_that_has_not_connected_since_the_restore(pair: Pair) -> None:
    host = pair.hosts["a"]
    host.stop()
    host.configure({"connect_interval_s": 300})
    host.start()
    pair.fleet.advance(seconds=30)
    backup = pair.zone.back_up()
    pair.run("a", "reindex", seconds=1)
    while not pair.list_running():
        pair.fleet.advance(seconds=10)
    pair.fleet.partition(host)
    pair.zone.restore(backup)
    pair.fleet.advance(seconds=1)

    pair.run("b", "reindex", seconds=120)
    assert pair.list_running() == ["a"]

    pair.fleet.heal(host)
    pair.fleet.advance(seconds=2 * DURATION_S)
    first, second = pair.scripts.runs
    assert first.end_s is not None
    assert first.end_s <= second.start_s


def test_scheduled_partners_do_not_wait_for_each_other_after_a_restore(pair: Pair) -> None:
    for host in pair.hosts.values():
        host.stop()
        host.configure({"connect_interval_s": 60})
        host.start()
        pair.fleet.advance(seconds=30)
    pair.zone.restore(pair.zone.back_up())
    pair.fleet.advance(seconds=1)

    pair.run("b", "reindex", seconds=180)

    assert pair.list_running() == ["b"]
