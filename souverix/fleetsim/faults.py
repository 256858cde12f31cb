"""Fault profiles for simulated nodes: outages, slow links, upgrades and protocol violations.

A node's profile is determined by the seed, the scenario and the node ID. Nodes that deliberately violate the protocol
are identified by a label.
"""

import random
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

LABEL = "simulated"
"""The label key that identifies a simulated node's misbehaviour."""


class Misbehaviour(Enum):
    """The ways in which a simulated node can violate the protocol."""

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
    """The fraction of nodes that have each fault. Times are drawn uniformly from the given ranges.

    `text` is part of the random seed, so changing it changes which nodes are affected.
    """

    text: str
    outage_share: float = 0.0
    outage_period_s: tuple[float, float] = (30.0, 120.0)
    outage_duration_s: tuple[float, float] = (5.0, 40.0)
    slow_share: float = 0.0
    # Both of the controller's handshake frames are delayed, and must arrive before the agent times out.
    slow_s: tuple[float, float] = (1.1, 1.5)
    unruly_share: float = 0.0
    upgrades: bool = False
    upgrade_after_s: tuple[float, float] = (2.0, 20.0)


SCENARIOS: Mapping[str, Scenario] = {
    "calm": Scenario("every node works normally"),
    "outages": Scenario("half of the nodes are disconnected intermittently", outage_share=0.5),
    "slow": Scenario("a third of the nodes have high-latency links", slow_share=0.33),
    "upgrades": Scenario("nodes upgrade to their desired versions", upgrades=True),
    "unruly": Scenario("a tenth of the nodes violate the protocol", unruly_share=0.1),
    "mixed": Scenario(
        "a mix of all other scenarios", outage_share=0.2, slow_share=0.1, unruly_share=0.03, upgrades=True
    ),
}


@dataclass(frozen=True, slots=True)
class FaultProfile:
    """The faults of one node."""

    late_s: float = 0.0
    """The delay added to each received frame."""
    outage_period_s: float = 0.0
    """The time between the starts of consecutive outages, or 0 for no outages."""
    outage_duration_s: float = 0.0
    outage_offset_s: float = 0.0
    """The offset of the outage within each period."""
    misbehaviour: Misbehaviour = Misbehaviour.NONE
    upgrade_after_s: float | None = None
    """How long the node takes to apply a desired version, or None if it never upgrades."""

    def outage_end_s(self, elapsed_s: float) -> float | None:
        """Returns when the current outage ends, or None if there is no outage.

        `elapsed_s` and the result are seconds since the fleet started.
        """
        if not self.outage_period_s:
            return None
        start_s = elapsed_s - (elapsed_s - self.outage_offset_s) % self.outage_period_s
        end_s = start_s + self.outage_duration_s
        return end_s if start_s >= 0 and elapsed_s < end_s else None

    def next_outage_s(self, elapsed_s: float) -> float | None:
        """Returns when the next outage starts, or None if the node never has outages.

        `elapsed_s` and the result are seconds since the fleet started. Must not be called during an outage.
        """
        if not self.outage_period_s:
            return None
        if elapsed_s < self.outage_offset_s:
            return self.outage_offset_s
        return elapsed_s + self.outage_period_s - (elapsed_s - self.outage_offset_s) % self.outage_period_s


def generate_faults(scenario: Scenario, seed: int, node: str) -> FaultProfile:
    """Generates a node's fault profile deterministically."""
    # A seeded generator makes runs reproducible. It is not used for security.
    rng = random.Random(f"{seed}/{node}")  # noqa: S311
    outage_draw, slow_draw, unruly_draw = (rng.random() for _ in range(3))
    period_s = rng.uniform(*scenario.outage_period_s)
    duration_s = min(rng.uniform(*scenario.outage_duration_s), period_s / 2)
    offset_s = rng.uniform(0, period_s - duration_s)
    late_s = rng.uniform(*scenario.slow_s)
    misbehaviour = rng.choice([kind for kind in Misbehaviour if kind is not Misbehaviour.NONE])
    upgrade_s = rng.uniform(*scenario.upgrade_after_s)
    has_outages = outage_draw < scenario.outage_share
    return FaultProfile(
        late_s=late_s if slow_draw < scenario.slow_share else 0.0,
        outage_period_s=period_s if has_outages else 0.0,
        outage_duration_s=duration_s,
        outage_offset_s=offset_s,
        misbehaviour=misbehaviour if unruly_draw < scenario.unruly_share else Misbehaviour.NONE,
        upgrade_after_s=upgrade_s if scenario.upgrades else None,
    )
