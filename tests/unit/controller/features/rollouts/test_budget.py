"""Tests that a rollout's disruption budget is never exceeded, despite unreliable links and restored logs."""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from controller.features.rollouts.budget import Account, Ledger, allocate_slots, divide_fairly
from tests.support.examples import seeds

#: Random runs. A run that exceeds the budget is found in about one of ten, if the rules allow it.
RUNS = 300
STEPS = 600


class SimulatedController:
    """A controller in the simulated tree."""

    def __init__(self, name: str, above: SimulatedController | None, budget: int = 0) -> None:
        self.name = name
        self.above = above
        self.below: list[SimulatedController] = []
        if above is not None:
            above.below.append(self)
        self.incarnation = 1
        self.ledger = Ledger(budget)
        self.used = 0
        #: The last reported demand of each downstream holder.
        self.needed: dict[str, int] = {}
        self.missing = 0

    @property
    def holder(self) -> str:
        return f"{self.name}/{self.incarnation}"


def continue_empty(site: SimulatedController) -> None:
    """Continues as a controller does after its log has been restored from a backup."""
    site.incarnation += 1
    site.ledger = Ledger()


def is_exceeded(seed: int, after_restore: Callable[[SimulatedController], None]) -> bool:
    """Runs a tree with unreliable links and restores. Returns whether too many nodes ever updated at once."""
    rng = random.Random(seed)
    budget = rng.randint(1, 12)
    root = SimulatedController("global", None, budget)
    regions = [SimulatedController(f"region-{number}", root) for number in range(2)]
    zones = [SimulatedController(f"zone-{number}", regions[number % 2]) for number in range(5)]
    sites = [root, *regions, *zones]
    updating = dict.fromkeys((zone.name for zone in zones), 0)
    copies: dict[str, tuple[Ledger, int]] = {}
    messages: list[Callable[[], None]] = []
    for _ in range(STEPS):
        site, what = rng.choice(sites), rng.random()
        if what < 0.5:
            wanted = rng.randint(0, 4) if site in zones else 0
            settled = allocate_slots(site.ledger, site.used, wanted, site.needed)
            site.ledger, site.missing = settled.ledger, settled.needed
            began = rng.randint(0, settled.available)
            site.used += began
            if site in zones:
                updating[site.name] += began
            messages += ledger_deliveries(site)
        elif what < 0.75 and site in zones and site.used and updating[site.name]:
            site.used -= 1
            updating[site.name] -= 1
        elif what < 0.8 and site is not root:
            copies[site.name] = site.ledger, site.used
        elif what < 0.82 and site.name in copies:
            site.ledger, site.used = copies[site.name]
            after_restore(site)
        for _ in range(rng.randint(0, 3)):
            if messages:
                message = rng.choice(messages)
                if rng.random() < 0.5:  # Otherwise, it is delivered again.
                    messages.remove(message)
                if rng.random() < 0.7:
                    message()
        if sum(updating.values()) > budget:
            return True
    return False


def ledger_deliveries(site: SimulatedController) -> list[Callable[[], None]]:
    """Returns callbacks that deliver a controller's current ledger to its neighbours at any later time."""
    ledger, holder, missing = site.ledger, site.holder, site.missing

    def to_below(below: SimulatedController) -> None:
        granted = ledger.downstream.get(below.holder, Account()).granted
        known = below.ledger.upstream.get(holder, Account())
        heard = known._replace(granted=max(known.granted, granted))
        below.ledger = replace(below.ledger, upstream={**below.ledger.upstream, holder: heard})

    def to_above(above: SimulatedController) -> None:
        returned = ledger.upstream.get(above.holder, Account()).returned
        known = above.ledger.downstream.get(holder, Account())
        heard = known._replace(returned=max(known.returned, returned))
        above.ledger = replace(above.ledger, downstream={**above.ledger.downstream, holder: heard})
        above.needed[holder] = missing

    deliveries: list[Callable[[], None]] = [lambda b=below: to_below(b) for below in site.below]
    above = site.above
    return deliveries if above is None else [*deliveries, lambda: to_above(above)]


@seeds(40, thorough=RUNS)
def test_budget_is_respected_with_unreliable_links_and_restored_logs(seed: int) -> None:
    assert not is_exceeded(seed, continue_empty)


def test_budget_would_be_exceeded_if_a_restored_log_kept_its_slots() -> None:
    assert any(is_exceeded(seed, lambda site: None) for seed in range(RUNS))


def test_nodes_get_slots_until_all_are_in_use() -> None:
    settled = allocate_slots(Ledger(3), 1, 5, {})
    assert (settled.available, settled.needed) == (2, 3)


def test_unneeded_slots_are_returned() -> None:
    settled = allocate_slots(Ledger(upstream={"region/1": Account(5)}), 1, 1, {})
    assert settled.ledger.upstream == {"region/1": Account(5, 3)}
    assert settled.ledger.free_slots(2) == 0


def test_reduced_budget_grants_no_slots_until_enough_are_free() -> None:
    ledger = Ledger(2, downstream={"zone/1": Account(3)})
    assert allocate_slots(ledger, 0, 1, {"zone/1": 1}).available == 0


@pytest.mark.parametrize(
    ("places", "needs", "shares"),
    [
        (10, {"a": 2, "b": 20, "c": 20}, {"a": 2, "b": 4, "c": 4}),
        (1, {"a": 5, "b": 5}, {"a": 1, "b": 0}),
        (9, {"a": 1, "b": 2}, {"a": 1, "b": 2}),
        (0, {"a": 1}, {"a": 0}),
    ],
)
def test_slots_are_divided_evenly(places: int, needs: dict[str, int], shares: dict[str, int]) -> None:
    assert divide_fairly(places, needs) == shares
