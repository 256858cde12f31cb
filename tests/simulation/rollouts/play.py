"""The rollouts of one fleet: what happens when."""

from __future__ import annotations

from typing import NamedTuple

from tests.simulation.world import World

#: Share of fleets with rollouts. Such a fleet takes several times as long as another one.
SHARE = 0.12

#: Larger fleets have none. Each domain writes a record of each rollout, so they would take most of the time.
MAX_CONTROLLERS = 7

#: Share of first rollouts with a wave of canaries, and of fleets that correct drift.
WITH_CANARY = 0.4
CORRECTING = 0.5

#: Nodes at the start.
NODES = (3, 5)

#: How often the leaders may find more to do when they look again at a fleet that has come to rest.
MAX_POLLS = 8


class Terms(NamedTuple):
    """Whether a fleet has rollouts, and the terms of the first one."""

    is_on: bool
    budget: int
    has_canary: bool


def draw_terms(world: World, controllers: int) -> Terms:
    """Returns the terms of a fleet with some controllers."""
    is_on = world.happens(SHARE) and controllers <= MAX_CONTROLLERS
    return Terms(is_on, world.between(1, 4), world.happens(WITH_CANARY))
