"""Benchmark: one controller with a large fleet: memory, disk, start time, and query latencies.

`python -m tools.benchmarks twins` uses 100,000 nodes, `python -m tools.benchmarks.twins 1000000` any number. The log is
written first (`fleet_log`). The controller starts once with only the log, and a second time with its store. The queries
(`queries`) begin while the controller is still reading all nodes, which takes half an hour for a million. The baseline
is hand-written SQL on the same rows in SQLite (`plain_fleet`). Each result is printed with its target. The JSON report
has all of them.
"""

from __future__ import annotations

import random
import re
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import grpc

from souverix.v1 import node_pb2, policy_pb2
from tools.benchmarks import queries
from tools.benchmarks.deployment import BenchmarkFederation
from tools.benchmarks.fleet import fleet, node_name
from tools.benchmarks.fleet_log import append_fleet
from tools.benchmarks.plain_fleet import PlainFleet
from tools.benchmarks.queries import START_TIMEOUT_S, wait_until_read
from tools.benchmarks.report import RUNS, Measure, build_report, percentile, print_progress, rounded, to_json_line
from tools.benchmarks.sweep import Links
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.stubs import Stub

#: Default number of nodes. A run takes about two minutes.
NODES = 100_000

#: Number of calls in one run. Each filter gets a sixth of the pages.
DETAILS = 2_000
PAGES = 1_200
OVERVIEWS = 300
SWEEPS = 50

#: Number of runs for statements that are slow in plain SQLite.
PLAIN_OVERVIEWS = 3
PLAIN_SWEEPS = 5

DOMAIN = "global"
REPLICA = f"{DOMAIN}/r1"


def run(nodes: int = NODES) -> dict[str, Any]:
    """Returns the report, whose value is the p99 latency of a node read. `rows` has all results and targets."""
    with tempfile.TemporaryDirectory(prefix="souverix-twins-") as path:
        directory = Path(path)
        plan = DomainPlan(DOMAIN, kind="global", level="global", log="sqlite")
        with (
            BenchmarkFederation(directory / "federation", [plan], setup=Setup.PLAINTEXT) as federation,
            closing(PlainFleet(directory / "plain.sqlite")) as plain,
        ):
            return _Twins(federation, plain, nodes).run()


class _Twins:
    """One run of the benchmark."""

    def __init__(self, federation: LocalFederation, plain: PlainFleet, nodes: int) -> None:
        self._federation = federation
        self._plain = plain
        self._nodes = nodes
        self._now_s = int(time.time())
        self._further: dict[str, Any] = {"twins": nodes}

    def run(self) -> dict[str, Any]:
        self._make_log()
        self._replay()
        started = self._start_cold()
        self._fill_plain()
        detail = Measure("node detail p99", "ms", 10.0)
        page = Measure("filtered page of 100, p99", "ms", 25.0)
        overview = Measure("overview p99", "ms", 10.0)
        sweep = self._measure_sweep()
        with grpc.insecure_channel(self._federation.address(DOMAIN)) as channel:
            stub = Stub(channel)
            self._compare_counts(stub)
            for number in range(RUNS):
                self._measure_queries(detail, page, overview, stub, number)
            self._further["policy_change_s"] = rounded(self._change_policy(channel))
        memory = self._memory_mib()
        disk = self._bytes_per_twin("store.sqlite")
        self._federation.processes[REPLICA].stop()
        rows = [
            Measure("resident memory", "MiB", 2048, [memory["VmRSS"]]),
            Measure("disk a twin", "bytes", 2048, [disk], [self._plain.size / self._nodes]),
            overview,
            page,
            detail,
            sweep,
            Measure("cold start", "s", 60.0, [started]),
        ]
        for row in map(Measure.row, rows):
            mark = "" if row["reached"] else ", MISSED"
            print_progress(
                f"twins: {row['measure']}: {row['value']} {row['unit']} (target {row['target']}{mark}),"
                f" plain SQLite {row['plain']}"
            )
        return build_report(
            "twins",
            "ms",
            detail.runs,
            {"plain SQLite in the same process": detail.plain},
            peak_resident_mib=memory["VmHWM"],
            log_bytes_a_twin=self._bytes_per_twin("log.sqlite"),
            rows=[row.row() for row in rows],
            **self._further,
        )

    # Setting up.

    def _make_log(self) -> None:
        """Creates the federation, and writes the fleet into the log of the stopped controller."""
        federation = self._federation
        federation.start_all()
        federation.wait_for_leader(DOMAIN)
        began_s = time.perf_counter()
        events = append_fleet(federation, DOMAIN, fleet(self._nodes, self._now_s))
        self._further["events"] = events
        print_progress(f"twins: a log of {events:,} events made in {time.perf_counter() - began_s:.0f} s")

    def _replay(self) -> None:
        """Starts the controller from the log alone, and meanwhile writes the records to plain SQLite."""
        began_s = time.perf_counter()
        self._federation.start_controller(DOMAIN)
        self._plain.take_records(fleet(self._nodes, self._now_s))
        self._federation.wait_for_leader(DOMAIN, START_TIMEOUT_S)
        self._further["replay_s"] = rounded(time.perf_counter() - began_s)
        print_progress(f"twins: replayed in {self._further['replay_s']} s")
        self._wait_until_read()
        self._further["read_s"] = rounded(time.perf_counter() - began_s)
        print_progress(f"twins: all nodes read for lists and counts after {self._further['read_s']} s")
        self._federation.processes[REPLICA].stop()

    def _start_cold(self) -> float:
        """Restarts the controller with its store. Returns the seconds until an overview and a page are complete."""
        began_s = time.perf_counter()
        self._federation.start_controller(DOMAIN)
        self._federation.wait_for_leader(DOMAIN, START_TIMEOUT_S)
        self._further["leader_after_s"] = rounded(time.perf_counter() - began_s)
        self._wait_until_read()
        taken_s = time.perf_counter() - began_s
        self._further["resident_mib_at_start"] = self._memory_mib()["VmRSS"]
        print_progress(f"twins: started from the store, lists and counts whole, in {taken_s:.1f} s")
        return taken_s

    def _fill_plain(self) -> None:
        began_s = time.perf_counter()
        rows = self._plain.take_rows(self._federation.data_dir(DOMAIN) / "store.sqlite")
        assert rows == self._nodes
        print_progress(f"twins: {rows:,} rows in plain SQLite after {time.perf_counter() - began_s:.0f} s")

    def _wait_until_read(self) -> None:
        wait_until_read(self._federation.address(DOMAIN), self._nodes)

    # Measuring.

    def _compare_counts(self, stub: Stub) -> None:
        """Checks that every filter finds as many nodes as its SQL statement."""
        now_ms = time.time_ns() // 1_000_000
        counts = {}
        for which, text in enumerate(queries.FILTERS):
            request = node_pb2.ListNodesRequest(
                domain=DOMAIN, include_subtree=True, filter=text, page_size=1, view=node_pb2.NODE_VIEW_FULL
            )
            counts[text] = stub.ListNodes(request).total_size
            assert counts[text] == self._plain.page(which, now_ms), text
        self._further["found"] = counts

    def _measure_queries(self, detail: Measure, page: Measure, overview: Measure, stub: Stub, number: int) -> None:
        self._measure_details(detail, stub, number)
        self._measure_pages(page)
        self._measure_overviews(overview)
        for measure in (detail, page, overview):
            print_progress(f"twins: {measure.name} {measure.runs[-1]:.2f} ms, plain {measure.plain[-1]:.2f} ms")

    def _measure_details(self, measure: Measure, stub: Stub, number: int) -> None:
        rng = random.Random(number)
        names = [node_name(rng.randrange(self._nodes)) for _ in range(DETAILS)]

        def detail(name: str) -> None:
            request = node_pb2.GetNodeRequest(name=f"nodes/{name}")
            assert stub.GetNode(request).node.id == name

        measure.runs.append(_p99_ms([lambda n=name: detail(n) for name in names]))  # type: ignore[misc]
        measure.plain.append(_p99_ms([lambda n=name: self._plain.detail(n) for name in names]))  # type: ignore[misc]

    def _measure_pages(self, measure: Measure) -> None:
        """Returns the result of the slowest filter, which an average would hide."""
        now_ms = time.time_ns() // 1_000_000
        address = self._federation.address(DOMAIN)
        slowest: dict[str, float] = self._further.setdefault("page_p99_ms", {})
        for text in queries.FILTERS:
            taken = queries.filtered_page_latencies(address, PAGES // len(queries.FILTERS), [text])
            slowest[text] = max(slowest.get(text, 0.0), rounded(percentile(taken, 99) * 1000))
            measure.runs.append(percentile(taken, 99) * 1000)
        worst = max(measure.runs[-len(queries.FILTERS) :])
        measure.runs[-len(queries.FILTERS) :] = [worst]
        statements = range(len(queries.FILTERS))
        measure.plain.append(
            _p99_ms([lambda w=which: self._plain.page(w, now_ms) for which in statements])  # type: ignore[misc]
        )

    def _measure_overviews(self, measure: Measure) -> None:
        taken = queries.overview_latencies(self._federation.address(DOMAIN), OVERVIEWS)
        measure.runs.append(percentile(taken, 99) * 1000)
        measure.plain.append(_p99_ms([self._plain.overview] * PLAIN_OVERVIEWS))

    def _measure_sweep(self) -> Measure:
        links = Links(self._nodes)
        measure = Measure("sweep of all links, p99", "ms", 50.0)
        for _ in range(RUNS):
            measure.runs.append(percentile([links.sweep_s() for _ in range(SWEEPS)], 99) * 1000)
            measure.plain.append(percentile([links.plain_s() for _ in range(PLAIN_SWEEPS)], 99) * 1000)
        print_progress(f"twins: {measure.row()}")
        return measure

    def _change_policy(self, channel: grpc.Channel) -> float:
        """Creates a root policy for every node. Returns the seconds until all nodes' drift is recomputed."""
        began_s = time.perf_counter()
        spec = policy_pb2.PolicySpec(version="v1", enforced=True)
        spec.components["gateway"].target_version = "1.5.9"
        request = policy_pb2.CreatePolicyRequest(domain=DOMAIN, policy_id="release", spec=spec)
        Stub(channel).CreatePolicy(request)
        self._wait_until_read()
        taken_s = time.perf_counter() - began_s
        print_progress(f"twins: all nodes compared with a new policy of the root after {taken_s:.1f} s")
        return taken_s

    def _memory_mib(self) -> dict[str, int]:
        pid = self._federation.processes[REPLICA].pid
        text = Path(f"/proc/{pid}/status").read_text()
        return {name: round(int(kib) / 1024) for name, kib in re.findall(r"^(VmRSS|VmHWM):\s+(\d+) kB", text, re.M)}

    def _bytes_per_twin(self, name: str) -> int:
        files = self._federation.data_dir(DOMAIN).glob(f"{name}*")
        return round(sum(path.stat().st_size for path in files) / self._nodes)


def _p99_ms(calls: list[Callable[[], object]]) -> float:
    taken = []
    for call in calls:
        began_s = time.perf_counter()
        call()
        taken.append((time.perf_counter() - began_s) * 1000)
    return percentile(taken, 99)


if __name__ == "__main__":
    print(to_json_line(run(int(sys.argv[1]) if len(sys.argv) > 1 else NODES)), flush=True)
