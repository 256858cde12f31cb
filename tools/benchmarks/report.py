"""The report of a benchmark: one line of JSON."""

import argparse
import json
import math
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

#: The number of runs. The median of five tolerates two outliers.
RUNS = 5

#: Number of significant digits.
SIGNIFICANT_DIGITS = 4


def build_report(
    benchmark: str, unit: str, runs: Sequence[float], baselines: Mapping[str, Sequence[float]], **further: Any
) -> dict[str, Any]:
    """Returns the report: the medians of the runs and of each baseline, and the ratio to the first baseline.

    `further` fields are added unchanged. Raises `ValueError` without runs or without a baseline.
    """
    if not runs or not baselines or not all(baselines.values()):
        raise ValueError(f"{benchmark} reports nothing: it has no runs or no baseline")
    value = statistics.median(runs)
    baseline = {name: statistics.median(measured) for name, measured in baselines.items()}
    first = next(iter(baseline.values()))
    return {
        "benchmark": benchmark,
        "value": rounded(value),
        "unit": unit,
        "baseline": {name: rounded(median) for name, median in baseline.items()},
        "ratio": rounded(value / first),
        "runs": [rounded(run) for run in runs],
        **further,
    }


def single_run(benchmark: str, unit: str, figures: Mapping[str, float]) -> dict[str, Any]:
    """Returns the report of one long run, whose baseline is another build. The first figure is its value."""
    rounded_figures = {name: value if isinstance(value, int) else rounded(value) for name, value in figures.items()}
    value = next(iter(rounded_figures.values()))
    return {"benchmark": benchmark, "value": value, "unit": unit, "baseline": {}, **rounded_figures}


def run_from_command_line(
    run: Callable[[int, Sequence[str]], Mapping[str, Any]], nodes: int, parts: Sequence[str]
) -> None:
    """Runs a benchmark with the size and the parts that the command line names, and prints its report."""
    parser = argparse.ArgumentParser()
    parser.add_argument("nodes", type=int, nargs="?", default=nodes, help="default: %(default)s")
    parser.add_argument("part", nargs="*", help=f"of {', '.join(parts)}; default: all")
    options = parser.parse_args()
    if unknown := set(options.part) - set(parts):
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    print(to_json_line(run(options.nodes, options.part or parts)), flush=True)


def to_json_line(result: Mapping[str, Any]) -> str:
    """Converts a report to one line of JSON."""
    return json.dumps(result, separators=(", ", ": "))


def percentile(values: Sequence[float], percent: float) -> float:
    """Returns the nearest-rank percentile. Raises `ValueError` if there are no values.

    This is the smallest value that at least `percent` of the values do not exceed.
    """
    if not values:
        raise ValueError("there is no percentile of nothing")
    ordered = sorted(values)
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]


def rounded(value: float) -> float:
    """Rounds a value to `SIGNIFICANT_DIGITS`."""
    if value == 0:
        return 0.0
    digits = SIGNIFICANT_DIGITS - 1 - math.floor(math.log10(abs(value)))
    return round(value, digits)


def print_progress(text: str) -> None:
    """Prints progress to standard error, because standard output has only reports."""
    print(text, file=sys.stderr, flush=True)
