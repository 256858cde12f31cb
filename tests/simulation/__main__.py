"""Simulates fleets: `python -m tests.simulation --seeds 1000 --start 0`, or one fleet with all details: `python -m
tests.simulation --seed 17 --verbose`. With `--year`, the fleet is one zone and what is above it, for a year.
"""

import argparse
import contextlib
import sys
from collections.abc import Callable

from tests.simulation.campaign import FAILURES_SHOWN, SCENARIOS, run_campaign
from tests.simulation.history import Statistics
from tests.simulation.planted import PLANTED, plant_bug
from tests.simulation.world import InvariantViolated
from tests.simulation.year import simulate_year


def main() -> int:
    """Returns 0 if all invariants hold for every seed, and no invariant or pair of fault kinds was left out."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--scenario", choices=SCENARIOS, default="faults", help="what to simulate")
    parser.add_argument("--seeds", type=int, default=1000, help="how many fleets")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--seed", type=int, help="one fleet only")
    parser.add_argument("--verbose", action="store_true", help="say what happens in that fleet")
    parser.add_argument("--year", action="store_true", help="a year of one zone, for one seed")
    parser.add_argument("--plant", choices=sorted(PLANTED), help="with this bug planted in it")
    arguments = parser.parse_args()
    if arguments.seed is not None:
        play = simulate_year if arguments.year else SCENARIOS[arguments.scenario]
        return _run_seed(play, arguments.seed, arguments.plant, verbose=arguments.verbose)
    if arguments.seeds < 1 or arguments.plant or arguments.verbose or arguments.year:
        parser.error("--seeds is at least 1; --verbose, --year and --plant go with --seed")
    summary = run_campaign(arguments.start, arguments.seeds, scenario=arguments.scenario)
    for failure in summary.failures[:FAILURES_SHOWN]:
        print(failure)
    print(summary.format_pairs())
    for first, second in summary.missing_pairs:
        print(f"{first} and {second} never occurred together")
    print(summary.format_examinations())
    for invariant in summary.idle_invariants:
        print(f"{invariant} never examined anything")
    print(summary)
    return 1 if summary.failures or summary.missing_pairs or summary.idle_invariants else 0


def _run_seed(play: Callable[..., Statistics], seed: int, plant: str | None, *, verbose: bool) -> int:
    with plant_bug(plant) if plant else contextlib.nullcontext():
        try:
            figures = play(seed, verbose=verbose)
        except InvariantViolated as violated:
            print(f"seed {seed} failed: {violated}")
            return 1
    print(f"seed {seed} holds: {figures}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
