"""Simulates many fleets, one per seed, in at most two processes."""

import gc
import multiprocessing
import os
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import combinations

from tests.simulation.disasters.play import simulate_disaster
from tests.simulation.history import Statistics
from tests.simulation.mix import SHARES
from tests.simulation.run import simulate, simulate_rollouts
from tests.simulation.theft.play import EXCLUDED_KINDS, simulate_theft
from tests.simulation.world import EXAMINATIONS

#: Maximum number of worker processes. The smallest machine has two cores.
MAX_WORKERS = 2

#: The number of seeds per worker task. It is small, so that progress can be reported.
SEEDS_AT_ONCE = 250

#: Number of seeds after which a long run prints its progress.
SEEDS_PER_LINE = 1000

#: Number of failures that are shown in full. The others are counted.
FAILURES_SHOWN = 10

#: Number of seeds from which a campaign fails unless every pair of fault kinds has occurred together.
SEEDS_FOR_ALL_PAIRS = 1000

#: Number of seeds from which a campaign fails unless each invariant of its scenario has examined something.
SEEDS_FOR_ALL_INVARIANTS = 300

_GENERAL_INVARIANTS = (1, 2, 3, 4, 5, 6, 7, 9, 10, 12, 15, 16, 46)

#: The numbers of the invariants that each scenario is meant to check. It may also examine others.
SCENARIO_INVARIANTS = {
    "faults": (*_GENERAL_INVARIANTS, 11, 17, 21, 22, 23, 45),
    "rollouts": (*_GENERAL_INVARIANTS, 18, 19, 20, *range(24, 30), *range(34, 40), 43, 44, 47),
    "disasters": (*_GENERAL_INVARIANTS, 30, 31, 32, 33, 45),
    "theft": (*_GENERAL_INVARIANTS, 40, 41, 42, 45),
}

#: The simulations that a seed can drive.
SCENARIOS: dict[str, Callable[..., Statistics]] = {
    "faults": simulate,
    "rollouts": simulate_rollouts,
    "disasters": simulate_disaster,
    "theft": simulate_theft,
}

#: The fault kinds that a scenario does not combine with the others, and leaves out of its table of pairs.
SEPARATE_KINDS = {"rollouts": {"retirement", "move"}, "disasters": {"move"}, "theft": EXCLUDED_KINDS}


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed seed, with the reason."""

    scenario: str
    seed: int
    reason: str

    def __str__(self) -> str:
        return (
            f"seed {self.seed} failed: {self.reason}\n"
            f"  replay it: python -m tests.simulation --scenario {self.scenario} --seed {self.seed} --verbose"
        )


@dataclass(slots=True)
class Summary:
    """The results of a range of seeds."""

    scenario: str = "faults"
    seeds: int = 0
    seconds: float = 0.0
    figures: Statistics = field(default_factory=Statistics)
    failures: list[Failure] = field(default_factory=list)
    #: How often each invariant has examined something.
    examinations: Counter[str] = field(default_factory=Counter)

    def add(self, other: Summary) -> None:
        """Adds the results of another range."""
        self.seeds += other.seeds
        self.figures.add(other.figures)
        self.failures.extend(other.failures)
        self.examinations += other.examinations

    @property
    def idle_invariants(self) -> list[str]:
        """The scenario's invariants that never examined anything, although the campaign was large enough."""
        numbers = SCENARIO_INVARIANTS[self.scenario] if self.seeds >= SEEDS_FOR_ALL_INVARIANTS else ()
        return [name for number in numbers if not self.examinations[name := f"I{number}"]]

    def format_examinations(self) -> str:
        """Returns how often each invariant has examined something."""
        names = sorted(self.examinations, key=lambda name: int(name[1:]))
        return "examined: " + " ".join(f"{name}={self.examinations[name]}" for name in names)

    @property
    def kinds(self) -> list[str]:
        """The fault kinds that the scenario combines."""
        return sorted(SHARES.keys() - SEPARATE_KINDS.get(self.scenario, set()))

    @property
    def missing_pairs(self) -> list[tuple[str, str]]:
        """The pairs of fault kinds that never occurred together, although the campaign was large enough."""
        pairs = combinations(self.kinds, 2) if self.seeds >= SEEDS_FOR_ALL_PAIRS else ()
        return [pair for pair in pairs if not self.figures.pairs[pair]]

    def format_pairs(self) -> str:
        """Returns a table of the number of passing fleets in which two fault kinds both took effect."""
        kinds = self.kinds
        rows = [["", *(kind[:5] for kind in kinds)]]
        rows += [[kind, *(str(self.figures.pairs[other, kind]) for other in kinds if other <= kind)] for kind in kinds]
        return "\n".join(f"{name:<10}" + "".join(f"{cell:>6}" for cell in cells) for name, *cells in rows)

    def __str__(self) -> str:
        figures = self.figures
        rate = self.seeds / self.seconds if self.seconds else 0.0
        return (
            f"seeds={self.seeds} seconds={self.seconds:.1f} seeds/s={rate:.1f} events={figures.events} "
            f"writes={figures.writes} conflicts={figures.conflicts} transfers={figures.transfers} "
            f"field_edits={figures.field_edits} merges={figures.merges} field_conflicts={figures.field_conflicts} "
            f"merge_revisions={figures.merge_revisions} "
            f"crashes={figures.crashes} partitions={figures.partitions} operator_actions={figures.operator_actions} "
            f"revocations={figures.revocations} forgeries={figures.forgeries} restores={figures.restores} "
            f"dropped={figures.dropped} removed={figures.removed} "
            f"name_collisions={figures.name_collisions} retirements={figures.retirements} "
            f"moves={figures.moves} rollouts={figures.rollouts} reinstated={figures.reinstated} "
            f"admissions={figures.admissions} bundles={figures.bundles} attacks={figures.attacks} "
            f"declared_joins={figures.declared_joins} joins_after_restore={figures.joins_after_restore} "
            f"lost_joins={figures.lost_joins} contested_declarations={figures.contested_declarations} "
            f"waiting_writes={figures.waiting_writes} failures={len(self.failures)}"
        )


def run_range(start: int, seeds: int, *, scenario: str = "faults") -> Summary:
    """Simulates consecutive seeds in this process."""
    summary, earlier_examinations = Summary(scenario, seeds), EXAMINATIONS.copy()
    for seed in range(start, start + seeds):
        try:
            summary.figures.add(SCENARIOS[scenario](seed))
        except Exception as error:  # noqa: BLE001 whatever a seed brings up is a finding of that seed
            summary.failures.append(Failure(scenario, seed, _reason(error)))
    summary.examinations = EXAMINATIONS - earlier_examinations
    return summary


def run_campaign(start: int, seeds: int, *, scenario: str = "faults") -> Summary:
    """Simulates consecutive seeds on up to `MAX_WORKERS` processes. Long runs print their progress to stderr."""
    began = time.monotonic()
    total = Summary(scenario)
    workers = min(MAX_WORKERS, os.cpu_count() or 1)
    parts = list(_split_seeds(start, seeds, workers))
    # Workers are not forked, because a fork of a process that has used gRPC can deadlock on a missing thread.
    with ProcessPoolExecutor(workers, multiprocessing.get_context("spawn"), _collect_garbage_rarely) as pool:
        for part in pool.map(partial(run_range, scenario=scenario), *zip(*parts, strict=True)):
            total.add(part)
            if part.failures:
                print("failed seeds:", *(failure.seed for failure in part.failures), file=sys.stderr)
            if total.seeds % SEEDS_PER_LINE == 0:
                print(f"{total.seeds} of {seeds}, {len(total.failures)} failed", file=sys.stderr)
    total.seconds = time.monotonic() - began
    return total


def _collect_garbage_rarely() -> None:
    """Saves about a fifth of a worker's CPU time. Nearly all objects of a fleet live until its history ends."""
    gc.freeze()
    gc.set_threshold(200_000, 20, 100)


def _split_seeds(start: int, seeds: int, workers: int) -> Iterator[tuple[int, int]]:
    size = max(1, min(SEEDS_AT_ONCE, -(-seeds // workers)))
    for first in range(start, start + seeds, size):
        yield first, min(size, start + seeds - first)


def _reason(error: Exception) -> str:
    if isinstance(error, AssertionError):
        return str(error)
    return "".join(traceback.format_exception(error, limit=-3)).strip()
