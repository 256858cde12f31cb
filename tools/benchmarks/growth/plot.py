# /// script
# dependencies = ["matplotlib>=3.9,<4"]
# ///
"""Plots cost against zones and nodes from the growth benchmark's output.

Usage: `python tools/run_uv.py run --script tools/benchmarks/growth/plot.py IMAGE REPORT...`
"""

import argparse
import json
import re
import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

#: For each panel: the title, the size on the x-axis, the unit on the y-axis, and the label of each plotted figure.
PANELS = (
    ("Region CPU usage", "zones", "Cores", {"idle_cores": "Idle", "busy_cores": "With reports"}),
    ("CPU time per report", "nodes", "µs", {"root_us": "Root", "region_us": "Region"}),
    ("Root disk writes per report", "nodes", "Bytes", {"controller_bytes": "Controller", "etcd_bytes": "etcd"}),
)


def collect_series(reports: Iterable[Mapping[str, Any]], size: str, name: str) -> dict[int, float]:
    """Returns the median of the figure `{size}_{N}_{name}` for each N, in ascending order of N."""
    values = defaultdict(list)
    for report in reports:
        for key, value in report.items():
            if match := re.fullmatch(rf"{size}_(\d+)_{name}", key):
                values[int(match[1])].append(value)
    return {count: statistics.median(values[count]) for count in sorted(values)}


def main() -> None:
    """Writes the image, in the format that its file extension selects."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("image", type=Path)
    parser.add_argument("report", type=Path, nargs="+", help="a file with one JSON report per line")
    options = parser.parse_args()
    reports = [json.loads(line) for path in options.report for line in path.read_text().splitlines()]
    figure = Figure(figsize=(11, 3.2), dpi=130, layout="constrained")
    for position, (title, size, unit, labels) in enumerate(PANELS, start=1):
        axes = figure.add_subplot(1, len(PANELS), position, title=title, xlabel=size.title(), ylabel=unit)
        for name, label in labels.items():
            if not (series := collect_series(reports, size, name)):
                parser.error(f"the reports contain no figure named {size}_N_{name}")
            axes.plot(list(series), list(series.values()), marker="o", label=label)
        axes.set(xlim=(0, None), ylim=(0, axes.get_ylim()[1] * 1.1))
        axes.grid(alpha=0.3)
        axes.legend()
    figure.savefig(options.image)


if __name__ == "__main__":
    main()
