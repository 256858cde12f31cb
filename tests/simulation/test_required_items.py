"""The simulated operator rejoins or rebuilds a controller only if an attention item asks for it."""

from functools import partial
from unittest import mock

import pytest

from tests.simulation.attention import follow_attention_items, has_pending_grant, retire
from tests.simulation.disasters.administrator import Administrator
from tests.simulation.disasters.fleet import DisasterFleet
from tests.simulation.fleet import Fleet, leader_of
from tests.simulation.moving import SiteMove
from tests.simulation.run import quiesce
from tests.simulation.world import InvariantViolated, World

PROBES = "controller.features.attention.probes"


@pytest.mark.parametrize("is_air_gapped", [False, True])
def test_a_zone_rejoins_only_if_an_item_reports_its_unverifiable_grant(is_air_gapped: bool) -> None:
    world = World(0)
    with mock.patch.object(world, "between", min):
        fleet = DisasterFleet(world)
    zone, administrator = fleet.zones[0], Administrator(fleet)
    zone.joins_at_start = False
    if is_air_gapped:
        fleet.open_air_gap(zone)
    fleet.start()
    fleet.settle()
    backup = fleet.backups.take(fleet.victim)
    administrator.join(zone)
    fleet.settle()
    for peer in fleet.peers:
        fleet.disconnect(peer)
    fleet.backups.restore(fleet.victim, backup)
    fleet.settle()

    with mock.patch.object(administrator, "join") as join:
        assert has_pending_grant(zone)
        with pytest.raises(InvariantViolated, match="no attention item"):
            administrator.rejoin(zone)
        with mock.patch.object(type(leader_of(fleet.victim).state.keys), "is_revoked", return_value=True):
            assert not has_pending_grant(zone)
            with (
                mock.patch(f"{PROBES}.grants.Condition", return_value=mock.Mock(message="")),
                pytest.raises(InvariantViolated, match="no attention item"),
            ):
                administrator.rejoin(zone)
            administrator.rejoin(zone)
    join.assert_called_once()


@pytest.mark.parametrize("is_move_lost", [False, True])
def test_a_site_under_a_retired_parent_is_rebuilt_only_if_an_item_asks(is_move_lost: bool) -> None:
    fleet = Fleet(world := World(0), (0, 0, 0))
    root, parent, site = fleet.controllers
    fleet.start()
    world.run_until(4_000)
    backup = fleet.backups.take(root)
    with (
        mock.patch("tests.simulation.moving.CANCELLED", 0),
        mock.patch.object(fleet, "may_connect", side_effect=lambda _: not site.has_left),
    ):
        fleet.moving = SiteMove(fleet, site, parent)
        fleet.moving.plan(1_000)
        world.run_until(20_000)
        assert site.has_left
        if is_move_lost:
            fleet.backups.restore(root, backup)
            world.run_until(24_000)
        leader_of(root).submit(partial(retire, domain=parent.domain), lambda *_: None)
        world.run_until(28_000)
    fleet.healed = True
    recover = partial(follow_attention_items, fleet, partial(quiesce, world, fleet))

    with mock.patch(f"{PROBES}.local_domain.format_rebuild_advice", return_value=""):
        if is_move_lost:
            with pytest.raises(InvariantViolated, match="no attention item"):
                recover()
        else:
            recover()  # The root's `move-stalled` item is enough.
    recover()

    assert site.is_linked
