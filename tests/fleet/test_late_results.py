"""A command that outlasts a restart, a restore or its timeout ends with its true result at every level."""

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1.command_pb2 import DeliveryCounts, ListCommandsRequest
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.scripts import Behaviour, SimulatedScripts

RUN = "command run-script edge-1 --script work --at-most-once"


@pytest.fixture(autouse=True)
def _add_script(scripts: SimulatedScripts) -> None:
    scripts.add("edge-1", "work", Behaviour(duration_s=20), timeout_s=30)


def assert_outcome(state: str, *controllers: Controller) -> None:
    for controller in controllers:
        (command,) = controller.api.ListCommands(ListCommandsRequest()).commands
        assert command.deliveries == DeliveryCounts(**{state: 1})
        assert bool(controller.attention("COMMAND_UNSUCCESSFUL")) == (state == "indeterminate")


@pytest.mark.parametrize("has_relay", [False, True])
def test_a_result_after_a_restart_reaches_every_level_and_a_waiting_user(
    fleet: Fleet, scripts: SimulatedScripts, has_relay: bool
) -> None:
    zone = fleet.add_controller("zone")
    relay = fleet.add_relay("relay-1", zone) if has_relay else None
    fleet.add_node("edge-1", zone, relay=relay, settings=scripts.allow("edge-1"))

    with fleet.meanwhile(zone.restart, lambda: assert_outcome("dispatched", zone, fleet.root)):
        fleet.root.ctl(RUN, "--wait")

    assert_outcome("succeeded", zone, fleet.root)
    assert len(scripts.runs) == 1


def test_a_late_result_replaces_the_unknown_outcome_at_which_a_wait_has_ended(
    fleet: Fleet, scripts: SimulatedScripts
) -> None:
    node = fleet.add_node("edge-1", settings=scripts.allow("edge-1"))

    with fleet.meanwhile(lambda: fleet.partition(node)):
        assert "INDETERMINATE" in fleet.root.ctl(RUN, "--wait", code=ExitCode.FAILED).out
    fleet.advance(seconds=3)
    assert_outcome("indeterminate", fleet.root)

    fleet.heal(node)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert_outcome("succeeded", fleet.root)


@pytest.mark.parametrize("doubt_s", [20, 4000], ids=["dispatched", "indeterminate"])
def test_result_recovered_from_the_parent_resolves_the_command_after_a_restore(
    fleet: Fleet, scripts: SimulatedScripts, doubt_s: int
) -> None:
    zone = fleet.add_controller("zone")
    node = fleet.add_node("edge-1", zone, settings=scripts.allow("edge-1"))
    zone.ctl(RUN)
    fleet.advance(seconds=1)
    backup = zone.back_up()
    fleet.advance(seconds=23)

    node.stop()
    fleet.partition(zone)
    zone.restore(backup)
    fleet.advance(seconds=20)
    fleet.clock.block(seconds=doubt_s - 20)
    fleet.advance(seconds=20)
    assert_outcome("dispatched" if doubt_s == 20 else "indeterminate", zone)

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    fleet.clock.block(seconds=4000)
    fleet.advance(seconds=20)
    for controller in (zone, fleet.root):
        (command,) = controller.api.ListCommands(ListCommandsRequest()).commands
        assert command.deliveries == DeliveryCounts(succeeded=1)
    assert len(scripts.runs) == 1
