"""Tests that controllers follow the upstream clock, so that local clock skew is harmless while the link is up."""

import pytest

from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import POLICY
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key
from tests.unit.controller.linked_federation import ControllerTree
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

BEHIND_MS = 10_000


async def test_timestamps_follow_the_clock_of_the_highest_connected_controller(tree: ControllerTree) -> None:
    tree.add("global")
    tree.add("region", "global")
    tree.add("zone", "region")
    # All controllers share this machine's clock, so the root claims to have another clock upstream.
    await tree["global"].start()
    tree["global"].replica.steady_clock.parent_ms = lambda: wall_clock_ms() - BEHIND_MS
    await tree["region"].start()
    await until(tree["region"].session_up, "the region's link")
    await tree["zone"].start()
    await until(tree["zone"].session_up, "the zone's link")

    await tree["zone"].create_policy("zone", "p1")

    await until(lambda: tree["global"].has_policy("zone", "p1"), "the policy at the root")
    written = tree["global"].replica.state.winner(Key("zone", "policies/p1", POLICY))
    assert written is not None
    lag_ms = wall_clock_ms() - hlc_to_ms(written.hlc)
    assert lag_ms > BEHIND_MS / 2
