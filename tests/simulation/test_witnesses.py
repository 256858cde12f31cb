"""I31 expects a lost decision only from peers that still have it."""

from functools import partial
from unittest import mock

from tests.simulation.attention import rebuild
from tests.simulation.disasters.administrator import Administrator
from tests.simulation.disasters.checks import Checks
from tests.simulation.disasters.fleet import DisasterFleet
from tests.simulation.fleet import leader_of
from tests.simulation.world import World


def test_a_rebuilt_zone_is_no_longer_a_witness() -> None:
    world = World(0)
    with mock.patch.object(world, "between", min):
        fleet = DisasterFleet(world)
    administrator = Administrator(fleet)
    fleet.start()
    fleet.settle()
    administrator.withdraw_trust()
    fleet.settle()
    Checks(fleet, administrator).check_at_rest()
    [withdrawal] = administrator.withdrawals
    [sibling] = withdrawal.witnesses - {withdrawal.zone}

    leader_of(fleet.victim).submit(partial(rebuild, child=sibling), lambda *_: None)
    fleet.settle()

    assert sibling not in withdrawal.witnesses
