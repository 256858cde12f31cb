"""`python -m tests.simulation.speed`: simulated fleets per second on one core, with the real core and all its checks.

The baseline is one replica that merges the events of the same fleets from a log, without network, faults or checks.
"""

import time
from typing import Any

from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2
from tests.simulation.keys import ROOT, VERIFIER
from tests.simulation.run import simulate_fleet
from tools.benchmarks.report import RUNS, build_report, print_progress, to_json_line

#: Number of fleets in one run. It takes a few seconds, so that one large fleet or a pause of the machine has little
#: effect.
SEEDS_PER_RUN = 150


def run() -> dict[str, Any]:
    """Measures the simulation and the baseline with the same seeds, which differ between runs."""
    simulated, replayed = [], []
    events = 0
    for number in range(RUNS):
        logs: list[tuple[str, list[bytes]]] = []
        spent_s = 0.0
        for seed in range(number * SEEDS_PER_RUN, (number + 1) * SEEDS_PER_RUN):
            began_s = time.perf_counter()
            fleet = simulate_fleet(seed)
            spent_s += time.perf_counter() - began_s
            logs.append((fleet.root.name, fleet.root.log.data))
            events += fleet.history.figures.events
        simulated.append(SEEDS_PER_RUN / spent_s)
        replayed.append(SEEDS_PER_RUN / _replay(logs))
        print_progress(f"simulation: {simulated[-1]:.1f} seeds/s")
    return build_report(
        "simulation",
        "seeds/s",
        simulated,
        {"one replica, without network": replayed},
        simulated_steps_a_seed=round(events / (RUNS * SEEDS_PER_RUN)),
    )


def _replay(logs: list[tuple[str, list[bytes]]]) -> float:
    """Returns the seconds that one replica needs to merge the events that the root of each fleet received."""
    began_s = time.perf_counter()
    for controller, log in logs:
        state = FederationState(controller, VERIFIER, ROOT.public_key)
        for data in log:
            commit = event_pb2.Commit.FromString(data)
            state.apply(commit.offset, commit)
    return time.perf_counter() - began_s


if __name__ == "__main__":
    print(to_json_line(run()))
