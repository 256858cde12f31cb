"""`python -m tools.benchmarks.against COMMIT [NAME] [--pairs N] [--same-code]`: compares two builds.

Each build runs its own benchmark code, in a separate checkout and virtual environment; with `--same-code`, both run
this build's, for figures that the earlier one does not have. The speed of a machine varies, so both builds run
alternately. The result is the median of the ratios, with the lowest and the highest. The CPU time of
the controllers is compared too, because other programs affect it least. Of all other figures, both builds'
medians are given, `null` if a build has none, and their ratios. Both builds use this checkout's etcd and other tools.
"""

import argparse
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tools.benchmarks import __main__ as benchmarks
from tools.benchmarks.report import print_progress, rounded, to_json_line
from tools.lab.builds import check_out
from tools.lab.processes import TOOLS

ROOT = Path(__file__).resolve().parents[2]

_CODE = Path("tools/benchmarks")
_LAB = Path("tools/lab")

#: The number of run pairs. The median of five tolerates two outliers.
PAIRS = 5

#: Interval at which the CPU time of the controllers is read. The last interval of a controller is not counted.
LOOK_S = 0.2


class Run(NamedTuple):
    """One run of a benchmark."""

    #: The result, in the benchmark's unit.
    value: float
    #: CPU time of all its controllers. 0 for a benchmark that starts none.
    controllers_cpu_s: float
    unit: str
    #: The report's other numbers, and its baselines, by name.
    figures: dict[str, float]


def main(arguments: Sequence[str]) -> int:
    """Compares one benchmark, or all. Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tools.benchmarks.against", description=__doc__)
    parser.add_argument("commit", help="the earlier build")
    parser.add_argument("name", nargs="*", help="benchmarks; default: all")
    parser.add_argument("--pairs", type=int, default=PAIRS, help="default: %(default)s")
    parser.add_argument("--same-code", action="store_true", help="both run this build's benchmarks")
    options = parser.parse_args(arguments)
    unknown = set(options.name) - set(benchmarks.BENCHMARKS)
    if unknown or options.pairs < 1:
        parser.error(f"unknown: {', '.join(sorted(unknown))}" if unknown else "--pairs is at least 1")
    with tempfile.TemporaryDirectory(prefix="souverix-against-") as path:
        earlier = Path(path) / "build"
        print_progress(f"{options.commit}: is built")
        check_out(options.commit, earlier)
        TOOLS.mkdir(exist_ok=True)
        (earlier / TOOLS.name).symlink_to(TOOLS)
        if options.same_code:
            copy_benchmarks(earlier)
        subprocess.run(["make", "setup", "tools"], cwd=earlier, check=True, stdout=sys.stderr)
        for name in options.name or benchmarks.BENCHMARKS:
            print(to_json_line(compare(name, earlier, options.pairs)), flush=True)
    return 0


def copy_benchmarks(build: Path) -> None:
    """Gives another build this build's benchmarks, and the lab modules that it lacks.

    The build keeps its own lab modules, because they know how to install and start it.
    """
    shutil.copytree(ROOT / _CODE, build / _CODE, dirs_exist_ok=True)
    for module in (ROOT / _LAB).glob("*.py"):
        if not (build / _LAB / module.name).exists():
            shutil.copy(module, build / _LAB)


def compare(name: str, earlier: Path, pairs: int) -> dict[str, Any]:
    """Runs one benchmark of both builds alternately. Ratios are this build's results divided by the earlier one's."""
    now: list[Run] = []
    before: list[Run] = []
    for number in range(1, pairs + 1):
        print_progress(f"{name}: pair {number} of {pairs}")
        # Alternates the order, so that a gradual slowdown of the machine affects both builds.
        for build in (ROOT, earlier) if number % 2 else (earlier, ROOT):
            (now if build is ROOT else before).append(run(name, build))
    return {
        "benchmark": name,
        "unit": now[0].unit,
        "now": [rounded(run.value) for run in now],
        "before": [rounded(run.value) for run in before],
        "ratio": spread([a.value / b.value for a, b in zip(now, before, strict=True) if b.value]),
        "controllers_cpu_ratio": spread(
            [a.controllers_cpu_s / b.controllers_cpu_s for a, b in zip(now, before, strict=True) if b.controllers_cpu_s]
        ),
        "figures": {figure: _compare_figure(now, before, figure) for run in (*now, *before) for figure in run.figures},
    }


def _compare_figure(now: Sequence[Run], before: Sequence[Run], figure: str) -> dict[str, Any]:
    ratios = [
        a.figures[figure] / b.figures[figure]
        for a, b in zip(now, before, strict=True)
        if figure in a.figures and b.figures.get(figure)
    ]
    return {"now": _median(now, figure), "before": _median(before, figure), "ratio": spread(ratios)}


def _median(runs: Sequence[Run], figure: str) -> float | None:
    values = [run.figures[figure] for run in runs if figure in run.figures]
    return rounded(statistics.median(values)) if values else None


def spread(ratios: Sequence[float]) -> dict[str, float]:
    """Returns the median, minimum and maximum, or an empty dict if there are no ratios."""
    if not ratios:
        return {}
    summary = {"median": statistics.median(ratios), "low": min(ratios), "high": max(ratios)}
    return {name: rounded(value) for name, value in summary.items()}


def run(name: str, build: Path) -> Run:
    """Runs a benchmark of a build once. Raises `CalledProcessError` if it fails."""
    # Older revisions have a top-level `benchmarks` package.
    package = "tools.benchmarks" if (build / "tools").is_dir() else "benchmarks"
    command = [str(build / ".venv" / "bin" / "python"), "-P", "-m", package, name]
    cpu_s: dict[int, float] = {}
    with tempfile.TemporaryFile("w+") as output, subprocess.Popen(command, cwd=build, stdout=output) as process:
        while process.poll() is None:
            cpu_s |= controllers_cpu_s(build)
            time.sleep(LOOK_S)
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, command)
        output.seek(0)
        result = json.load(output)
    figures = {
        name: value
        for name, value in (result | result["baseline"]).items()
        if isinstance(value, int | float) and name not in ("value", "ratio")
    }
    return Run(result["value"], sum(cpu_s.values()), result["unit"], figures)


def controllers_cpu_s(build: Path) -> dict[int, float]:
    """Returns the CPU time of each running controller of a build, by process id. Reads Linux's /proc."""
    python = str(build / ".venv" / "bin" / "python")
    cpu_s_by_pid = {}
    for directory in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has ended.
            command = (directory / "cmdline").read_text().split("\0")
            if command[0] == python and "controller.main" in command:
                # utime and stime are fields 11 and 12 after the parenthesized name. See proc(5).
                fields = (directory / "stat").read_text().rpartition(")")[2].split()
                ticks = int(fields[11]) + int(fields[12])
                cpu_s_by_pid[int(directory.name)] = ticks / os.sysconf("SC_CLK_TCK")
    return cpu_s_by_pid


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
