"""Chooses the releases that a fleet's controllers run. The product decides from them whether a write is stamped."""

from random import Random

from controller.fleet.skew.builds import FIRST_BUILD
from souverix.v1.build_pb2 import Build
from souverix.version import FEATURE_LEVEL, VERSION
from tests.simulation import duties
from tests.simulation.fleet import Controller, Fleet

CURRENT_BUILD = Build(version=VERSION, feature_level=FEATURE_LEVEL)

#: The share of fleets whose controllers publish their builds. The others stamp no write.
WITH_BUILDS = 0.85

#: Among them, the share of fleets in which one controller lags at first, and the latest time of its upgrade.
WITH_UPGRADE, LAST_UPGRADE_MS = 0.25, 4_000


def choose_builds(fleet: Fleet) -> None:
    """Gives the controllers of most fleets a build. Call it before `Fleet.start`."""
    # A separate generator leaves the histories of all other fleets unchanged.
    rng = Random(f"builds {fleet.world.seed}")
    if rng.random() >= WITH_BUILDS:
        return
    for controller in fleet.controllers:
        controller.build = CURRENT_BUILD
    if rng.random() < WITH_UPGRADE:
        lagging = rng.choice(fleet.controllers)
        lagging.build = FIRST_BUILD
        fleet.world.after(rng.randrange(LAST_UPGRADE_MS), _upgrade, lagging)


def _upgrade(controller: Controller) -> None:
    controller.fleet.world.trace(f"{controller.name} is upgraded")
    controller.build = CURRENT_BUILD
    if controller.leader is not None:
        controller.leader.when_awake(duties.publish_own_build, controller.leader)
