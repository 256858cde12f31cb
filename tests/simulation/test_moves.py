"""A site move ends although one of its domains is retired."""

from functools import partial

import pytest

from federation.state.moves import get_known_moves
from federation.writes.moves import MovePhase
from tests.simulation.attention import follow_attention_items, retire
from tests.simulation.fleet import Fleet, leader_of
from tests.simulation.moving import SiteMove
from tests.simulation.run import quiesce
from tests.simulation.world import World


@pytest.mark.parametrize("retired", ["d2", "d3"], ids=["source", "successor"])
def test_retirement_ends_a_move_whose_successor_never_connects(retired: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.moving.CANCELLED", 0)
    fleet = Fleet(world := World(0), (0, 0, 1))
    monkeypatch.setattr(fleet, "may_connect", lambda child: not child.predecessor)
    fleet.start()
    fleet.moving = SiteMove(fleet, fleet.controllers[2], fleet.root)
    fleet.moving.plan(1_000)
    world.run_until(20_000)
    root = leader_of(fleet.root)
    assert [MovePhase(move.phase) for move in get_known_moves(root.state)] == [MovePhase.COPIED]

    root.submit(partial(retire, domain=retired), lambda *_: None)
    fleet.healed = True
    follow_attention_items(fleet, partial(quiesce, world, fleet))

    assert [MovePhase(move.phase) for move in get_known_moves(root.state)] == [MovePhase.CANCELLED]
    assert root.state.authority.retired.keys() == {retired, "d3"}
    assert fleet.controllers[2].is_linked == (retired == "d3")
