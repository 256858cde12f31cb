"""A late result resolves an at-most-once command whose outcome a restart or a restore has made unknown."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.node.work.commands import Commands
from souverix.v1.command_pb2 import DeliveryCounts, ListCommandsRequest
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet

PING = "command ping edge-1 --at-most-once"


class SlowCommands:
    """Counts the commands that agents start, and keeps them running until `finish` is set."""

    def __init__(self) -> None:
        self.runs = 0
        self.finish = asyncio.Event()


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch) -> SlowCommands:
    commands, output_of = SlowCommands(), vars(Commands)["_run_handler"]

    async def run_slowly(*arguments: Any) -> Any:
        commands.runs += 1
        await commands.finish.wait()
        return await output_of(*arguments)

    monkeypatch.setattr(Commands, "_run_handler", run_slowly)
    return commands


def assert_outcome(state: str, *controllers: Controller) -> None:
    for controller in controllers:
        (command,) = controller.api.ListCommands(ListCommandsRequest()).commands
        assert command.deliveries == DeliveryCounts(**{state: 1})
        assert bool(controller.attention("COMMAND_UNSUCCESSFUL")) == (state != "succeeded")


@pytest.mark.parametrize("has_relay", [False, True])
def test_a_result_after_a_restart_reaches_every_level_and_a_waiting_user(
    fleet: Fleet, slow: SlowCommands, has_relay: bool
) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("edge-1", zone, relay=fleet.add_relay("relay-1", zone) if has_relay else None)

    with fleet.meanwhile(zone.restart, lambda: assert_outcome("indeterminate", zone, fleet.root), slow.finish.set):
        output = fleet.root.ctl(PING, "--wait").out

    assert "late result" in output
    assert_outcome("succeeded", zone, fleet.root)
    assert slow.runs == 1


def test_a_watch_waits_for_a_late_result_only_until_the_command_expires(fleet: Fleet, slow: SlowCommands) -> None:
    fleet.add_node("edge-1")
    name = fleet.root.ctl(PING, "--ttl=20s", "-o", "json").json["command"]["name"]
    fleet.advance(seconds=1)
    fleet.root.restart()

    assert "INDETERMINATE" in fleet.root.ctl("get command -w", name, code=ExitCode.FAILED).out

    slow.finish.set()
    fleet.advance(seconds=3)
    assert_outcome("succeeded", fleet.root)


def test_result_recovered_from_the_parent_resolves_the_command_after_a_restore(
    fleet: Fleet, slow: SlowCommands
) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("edge-1", zone)
    zone.ctl(PING)
    fleet.advance(seconds=1)
    backup = zone.back_up()
    slow.finish.set()
    fleet.advance(seconds=3)

    fleet.partition(zone)
    zone.restore(backup)
    fleet.advance(seconds=20)
    assert_outcome("indeterminate", zone)

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert_outcome("succeeded", zone, fleet.root)
    assert slow.runs == 1
