"""The root's CPU time for reports, recovery, policy edits and rollouts in a fleet of up to a million nodes.

`--figures` selects what to measure. "Measure a million nodes" in docs/develop/benchmarks.md defines each figure.
"""

import math
import time
from collections.abc import Sequence

from souverix.v1 import controller_pb2
from tools.benchmarks.deployment import cpu_s, used_cores
from tools.benchmarks.growth.common import TIMEOUT_S, Figures
from tools.benchmarks.growth.million import rollout
from tools.benchmarks.growth.million.bulk_zone import BulkZone
from tools.benchmarks.growth.million.copies import copy_nodes
from tools.benchmarks.growth.million.fleet import RESTING_S, Fleet, start_fleet
from tools.benchmarks.growth.million.reporting_zone import ReportingZone
from tools.benchmarks.reports import ROOT
from tools.benchmarks.resident import peak_resident_mib
from tools.lab.processes import RunningProcess

FIGURES = ("standby_s", "crash_s", "report_us", "steady_cores", "restart_s", "policy_s", "rollout_us")

#: An agent's default interval between inspections. Every inspection finds changed gauges.
REPORT_INTERVAL_S = 300

REPORTS_PER_S = 1_000
WARM_UP_PER_S = 2_000

#: The most nodes that arrive by sync before the store is filled with copies.
MAX_ORIGINALS = 3_000


def measure(
    *,
    figures: Sequence[str] = FIGURES,
    zones: int = 10,
    recovery_nodes: int = 40_000,
    report_nodes: int = 100_000,
    stored_zones: int = 100,
    stored_nodes: int = 1_000_000,
    rollout_nodes: int = 10_000,
    load_s: float = 20.0,
    steady_s: float = 60.0,
    rest_s: float = 900.0,
    cutoff_s: float = math.inf,
) -> Figures:
    """Measures the selected figures. Raises `ValueError` for an unknown figure.

    Args:
        figures: The figures to measure.
        zones: The number of zones for `recovery_nodes` and `report_nodes`.
        recovery_nodes: The fleet size for `standby_s` and `crash_s`.
        report_nodes: The size to which that fleet then grows for `report_us` and `steady_cores`.
        stored_zones: The number of zones for `stored_nodes`.
        stored_nodes: The fleet size for `restart_s` and `policy_s`.
        rollout_nodes: The fleet size for `rollout_us`.
        load_s: The duration of the load for `report_us`. The same reports precede the crash, at twice the rate.
        steady_s: How long the idle root and the steady load are each measured.
        rest_s: The longest wait for the root's background work between steps.
        cutoff_s: How long `restart_s` and `policy_s` wait for pending nodes. If any remain, they are lower bounds.
    """
    selected = set(figures)
    if unknown := selected.difference(FIGURES):
        raise ValueError(f"unknown figures {sorted(unknown)}; choose from {', '.join(FIGURES)}")
    if selected & {"standby_s", "crash_s", "report_us", "steady_cores"}:
        with start_fleet(ReportingZone, zones) as fleet:
            if selected & {"standby_s", "crash_s"}:
                fleet.grow(recovery_nodes)
                idle_cores = fleet.rest(rest_s)
                if "standby_s" in selected:
                    yield from _measure_standby(fleet, idle_cores)
                if "crash_s" in selected:
                    yield from _measure_crash(fleet, load_s)
            if selected & {"report_us", "steady_cores"}:
                fleet.grow(report_nodes)
                fleet.rest(rest_s)
                (idle_cores,) = used_cores([fleet.root], steady_s)
                yield "report_idle_cores", idle_cores
                if "report_us" in selected:
                    yield from _measure_reports(fleet, idle_cores, load_s, rest_s)
                if "steady_cores" in selected:
                    yield from _measure_steady_load(fleet, idle_cores, steady_s, rest_s)
            fleet.check_drifting(0)
            yield "report_lost_leases", fleet.deployment.count_lost_leases(ROOT)
    if selected & {"restart_s", "policy_s"}:
        with start_fleet(BulkZone, stored_zones) as stored_fleet:
            yield from _measure_restart(stored_fleet, stored_nodes, rest_s, cutoff_s)
            if "policy_s" in selected:
                yield from _measure_policy(stored_fleet, rest_s, cutoff_s)
            yield "stored_peak_mib", peak_resident_mib(stored_fleet.root.pid)
    if "rollout_us" in selected:
        yield from rollout.measure(rollout_nodes)


class _CpuMeter:
    """Measures the CPU time that a process uses from now on, in excess of `idle_cores`."""

    def __init__(self, process: RunningProcess, idle_cores: float) -> None:
        self._process, self._idle_cores = process, idle_cores
        self._started_s, self._started_cpu_s = time.monotonic(), cpu_s(process)

    def read_s(self) -> float:
        idle_s = self._idle_cores * (time.monotonic() - self._started_s)
        return cpu_s(self._process) - self._started_cpu_s - idle_s


def _measure_standby(fleet: Fleet[ReportingZone], idle_cores: float) -> Figures:
    offset, leader = fleet.read_offset(), _CpuMeter(fleet.root, idle_cores)
    standby = fleet.deployment.start_controller(ROOT, 2)
    fleet.wait_until_indexed(offset, 2)
    leader_s = max(0.0, leader.read_s())
    yield "standby_s", cpu_s(standby) + leader_s
    yield "standby_leader_s", leader_s
    standby.stop()


def _measure_crash(fleet: Fleet[ReportingZone], load_s: float) -> Figures:
    fleet.offer(BulkZone.send_reports, 2 * REPORTS_PER_S, load_s / 2)
    fleet.wait_until_synced()
    # A node query would refresh the read model just before the crash.
    offset = fleet.deployment.call(ROOT, controller_pb2.GetStatusRequest()).applied_offset
    fleet.root.kill()
    fleet.deployment.start_controller(ROOT)
    fleet.wait_until_indexed(offset)
    yield "crash_s", cpu_s(fleet.root)
    fleet.check_reports()


def _measure_reports(fleet: Fleet[ReportingZone], idle_cores: float, load_s: float, rest_s: float) -> Figures:
    meter = _CpuMeter(fleet.root, idle_cores)
    reports = fleet.offer(BulkZone.send_reports, REPORTS_PER_S, load_s)
    fleet.wait_until_synced()
    yield "report_pending_nodes", next(fleet.poll()).read_model.pending_node_count
    fleet.wait_until_current()
    time.sleep(min(RESTING_S, rest_s))
    yield "report_us", meter.read_s() / reports * 1e6
    fleet.rest(rest_s)
    yield "report_with_background_us", meter.read_s() / reports * 1e6
    fleet.check_reports()


def _measure_steady_load(fleet: Fleet[ReportingZone], idle_cores: float, steady_s: float, rest_s: float) -> Figures:
    def count_events() -> int:
        return sum(fleet.deployment.events(zone.domain, ROOT).total() for zone in fleet.zones)

    per_s = fleet.node_count / REPORT_INTERVAL_S
    # In a steady state, every node has a held report and none is overdue. Otherwise, the zones would send too little
    # or too much. One fast round of reports achieves the former, and a lead-in at the normal rate the latter.
    fleet.offer(ReportingZone.receive_reports, WARM_UP_PER_S, fleet.node_count / WARM_UP_PER_S)
    fleet.offer(ReportingZone.receive_reports, per_s, steady_s / 2)
    events, meter = count_events(), _CpuMeter(fleet.root, idle_cores)
    reports = fleet.offer(ReportingZone.receive_reports, per_s, steady_s)
    fleet.wait_until_current()
    fleet.rest(rest_s)
    yield "steady_cores", meter.read_s() / reports * per_s
    yield "steady_events_per_report", (count_events() - events) / reports


def _measure_restart(fleet: Fleet[BulkZone], nodes: int, rest_s: float, cutoff_s: float) -> Figures:
    # The root would report every copy of a serial number as a duplicate.
    fleet.grow(min(MAX_ORIGINALS, nodes // 2), has_serials=False)
    fleet.rest(rest_s)
    offset = fleet.read_offset()
    fleet.root.stop()
    copy_nodes(fleet.deployment.data_dir(ROOT), fleet.node_count, nodes)
    fleet.node_count = nodes
    fleet.deployment.start_controller(ROOT)
    pending = fleet.wait_until_indexed(offset, cutoff_s=0)
    yield "restart_first_list_s", cpu_s(fleet.root)
    if pending:
        pending = fleet.wait_until_indexed(offset, cutoff_s=cutoff_s)
    yield "restart_s", cpu_s(fleet.root)
    yield "restart_pending_nodes", pending
    fleet.check_drifting(0)


def _measure_policy(fleet: Fleet[BulkZone], rest_s: float, cutoff_s: float) -> Figures:
    fleet.deployment.wait_for_leader(ROOT, TIMEOUT_S)
    yield "policy_idle_cores", fleet.rest(rest_s)
    yield "restart_with_background_s", cpu_s(fleet.root)
    meter = _CpuMeter(fleet.root, idle_cores=0)
    fleet.edit_policy()
    pending = fleet.wait_until_indexed(fleet.read_offset(), cutoff_s=cutoff_s)
    yield "policy_s", meter.read_s()
    yield "policy_pending_nodes", pending
    if not pending:
        fleet.check_drifting(fleet.node_count)
        fleet.rest(rest_s)
        yield "policy_with_background_s", meter.read_s()
