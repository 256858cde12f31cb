"""Faults of simulated nodes: outages, slow links, upgrades and misbehaviour.

A node's faults depend only on the seed, the scenario and the node. A node that breaks the protocol on purpose must say
so in its labels.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

LABEL = "simulated"
"""Label that names the misbehaviour of a simulated node."""


class Misbehaviour(Enum):
    """How a node breaks the protocol."""

    NONE = ""
    LATE = "late"
    """Some frames are sent late."""
    DUPLICATE = "duplicate"
    """Each report is sent twice."""
    OUT_OF_ORDER = "out-of-order"
    """Some reports are sent after their successor."""
    GARBAGE = "garbage"
    """Some frames are invalid."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """Which shares of a fleet have which faults. Times are in seconds, drawn uniformly from the ranges."""

    text: str
    cut_share: float = 0.0
    cut_every_s: tuple[float, float] = (30.0, 120.0)
    cut_for_s: tuple[float, float] = (5.0, 40.0)
    slow_share: float = 0.0
    # The handshake has two frames from the controller. Both are late, and must arrive before the agent gives up.
    slow_s: tuple[float, float] = (1.1, 1.5)
    unruly_share: float = 0.0
    upgrades: bool = False
    upgrade_after_s: tuple[float, float] = (2.0, 20.0)


SCENARIOS: Mapping[str, Scenario] = {
    "calm": Scenario("every node works normally"),
    "outages": Scenario("half of the nodes are cut off now and then", cut_share=0.5),
    "slow": Scenario("a third of the nodes are a long way off", slow_share=0.33),
    "upgrades": Scenario("versions that are declared come into force", upgrades=True),
    "unruly": Scenario("a tenth of the nodes break the protocol", unruly_share=0.1),
    "mixed": Scenario(
        "some of everything", cut_share=0.2, slow_share=0.1, unruly_share=0.03, upgrades=True
    ),
}


@dataclass(frozen=True, slots=True)
class FaultProfile:
    """The faults of one node."""

    late_s: float = 0.0
    """Delay of each frame that it receives."""
    cut_every_s: float = 0.0
    """Time from the start of one outage to the next; 0: no outages."""
    cut_for_s: float = 0.0
    cut_at_s: float = 0.0
    """When the outage begins within each such period."""
    misbehaviour: Misbehaviour = Misbehaviour.NONE
    upgrade_after_s: float | None = None
    """How long the node takes to apply a declared version; None: it never does."""

    def cut_until_s(self, age_s: float) -> float | None:
        """The fleet age at which the current outage ends; None if there is no outage at `age_s`."""
        if not self.cut_every_s:
            return None
        start_s = age_s - (age_s - self.cut_at_s) % self.cut_every_s
        until_s = start_s + self.cut_for_s
        return until_s if start_s >= 0 and age_s < until_s else None

    def next_cut_s(self, age_s: float) -> float | None:
        """The fleet age at which the next outage begins; None: never. There must be no outage at `age_s`."""
        if not self.cut_every_s:
            return None
        if age_s < self.cut_at_s:
            return self.cut_at_s
        return age_s + self.cut_every_s - (age_s - self.cut_at_s) % self.cut_every_s


def faults_of(scenario: Scenario, seed: int, node: str) -> FaultProfile:
    """The faults of a node; equal arguments give equal faults."""
    # A seeded generator makes fleets repeatable. Nothing here is secret.
    chance = random.Random(f"{seed}/{scenario.text}/{node}")  # noqa: S311
    is_cut, is_slow, is_unruly = (chance.random() for _ in range(3))
    every_s = chance.uniform(*scenario.cut_every_s)
    for_s = min(chance.uniform(*scenario.cut_for_s), every_s / 2)
    at_s = chance.uniform(0, every_s - for_s)
    late_s = chance.uniform(*scenario.slow_s)
    misbehaviour = chance.choice([m for m in Misbehaviour if m is not Misbehaviour.NONE])
    upgrade_s = chance.uniform(*scenario.upgrade_after_s)
    cut = is_cut < scenario.cut_share
    return FaultProfile(
        late_s=late_s if is_slow < scenario.slow_share else 0.0,
        cut_every_s=every_s if cut else 0.0,
        cut_for_s=for_s,
        cut_at_s=at_s,
        misbehaviour=misbehaviour if is_unruly < scenario.unruly_share else Misbehaviour.NONE,
        upgrade_after_s=upgrade_s if scenario.upgrades else None,
    )
