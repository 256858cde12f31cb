"""A command is done only when every target in the controller's subtree has a result."""

import pytest

from souverix.cli.exit_codes import ExitCode
from tests.fleet.backlogs import lose_frames, use_small_batches
from tests.fleet.console import console_page
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet


@pytest.fixture
def region(fleet: Fleet) -> Controller:
    """A region with the node `near`, and `remote-target` in its zone. The node `other` is outside the region."""
    region = fleet.add_controller("region", level="regional")
    fleet.add_node("near", region)
    fleet.add_node("remote-target", fleet.add_controller("zone", region))
    fleet.add_node("other", fleet.add_controller("sibling"))
    fleet.advance(seconds=5)
    return region


def test_a_region_awaits_the_targets_whose_frame_was_lost(
    fleet: Fleet, region: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_small_batches(monkeypatch)
    with lose_frames(monkeypatch, region, "remote-target"):
        command_id = fleet.root.ctl("command ping near remote-target other -o json").json["command"]["id"]
        fleet.advance(seconds=1)
        fleet.partition(region)
    fleet.advance(seconds=10)

    command = region.ctl(f"get command {command_id} -o json").json["command"]
    assert (command.get("done"), command["deliveries"]) == (None, {"pending": 1, "succeeded": 1})
    assert command["hiddenTargetCount"] == 1
    region.ctl(f"command results {command_id} --wait-timeout 2s", code=ExitCode.TIMEOUT)

    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)
    region.ctl(f"wait command {command_id} --for done=true")
    assert "remote-target" in region.ctl(f"command results {command_id}").out


def test_a_region_shows_results_without_a_verdict_if_the_issuer_sent_no_counts(
    fleet: Fleet, region: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "controller.features.commands.api.count_subtree_targets", lambda *_: {"zone": (), "sibling": ()}
    )
    command_id = fleet.root.ctl("command ping remote-target other -o json").json["command"]["id"]
    fleet.advance(seconds=5)

    results = region.ctl(f"command results {command_id}")

    assert "remote-target" in results.out
    assert "cannot tell" in results.err
    assert "cannot tell" in region.ctl(f"get command {command_id} --watch").err
    wait = region.ctl(f"wait command {command_id} --for done=true --wait-timeout 1s", code=ExitCode.TIMEOUT)
    assert "cannot tell" in wait.err
    assert "cannot tell" in console_page(fleet, f"/commands/{command_id}", at=region).text
