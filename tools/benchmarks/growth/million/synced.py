"""Fills a root with a million nodes through sync, and takes it through steady load, a policy edit and a failover.

Times are wall-clock times, unless their names say otherwise. The part fails if a replica exceeds its memory limit or
loses the lease, or if a console page fails. See "Measure a million nodes" in docs/develop/benchmarks.md.
"""

import time
from functools import partial

from controller.config.sections import AgentsSection
from controller.fleet.gauges.outbox import BATCH_INTERVAL_MS
from tools.benchmarks.deployment import cpu_s, used_cores
from tools.benchmarks.growth.common import TIMEOUT_S, Figures, repeat_in_background
from tools.benchmarks.growth.million.bulk_zone import BulkZone
from tools.benchmarks.growth.million.console_probe import ConsoleProbe, probe_console
from tools.benchmarks.growth.million.fleet import Fleet, start_fleet
from tools.benchmarks.reports import ROOT
from tools.benchmarks.resident import peak_resident_mib

MAX_REPLICA_MIB = 2048


STANDBY = 2


def measure(zones: int = 100, nodes: int = 1_000_000, steady_s: float = 120.0, rest_s: float = 120.0) -> Figures:
    """Runs all phases. The load runs for `steady_s` before the edit, after the edit and after the failover.

    `rest_s` is the longest wait for background work after the fill. Raises `RuntimeError` if a limit is exceeded.
    """
    limits = {"_peak_mib": MAX_REPLICA_MIB, "_lost_leases": 0, "_failed_pages": 0}
    exceeded = []
    with start_fleet(BulkZone, zones) as fleet:
        fleet.deployment.unpin()
        fleet.grow(min(nodes, 3 * zones))  # The console's filter must match a node from the start.
        with probe_console(fleet.deployment) as console:
            for name, value in _run_phases(fleet, console, nodes, steady_s, rest_s):
                yield name, value
                if any(name.endswith(suffix) and value > limit for suffix, limit in limits.items()):
                    exceeded.append(f"{name} = {value}")
        if exceeded:
            raise RuntimeError(f"limits exceeded: {', '.join(exceeded)}")


def _run_phases(fleet: Fleet[BulkZone], console: ConsoleProbe, nodes: int, steady_s: float, rest_s: float) -> Figures:
    def finish(phase: str, *replicas: int) -> Figures:
        yield from console.finish_phase(phase)
        for replica in replicas:
            process = fleet.deployment.controller(ROOT, replica)
            yield f"{phase}_r{replica}_peak_mib", peak_resident_mib(process.pid)
            yield (f"{phase}_r{replica}_lost_leases", fleet.deployment.count_lost_leases(ROOT, replica))

    yield from _fill(fleet, nodes, rest_s)
    yield from finish("fill", 1)
    batch_s = min(BATCH_INTERVAL_MS / 1000, steady_s)
    per_s = fleet.node_count / AgentsSection().gauge_interval_s
    with repeat_in_background(partial(fleet.offer, BulkZone.send_reports, per_s, batch_s, batch_s)):
        yield from _add_standby(fleet, steady_s)
        yield from finish("steady", 1, STANDBY)
        yield from _edit_policy(fleet, steady_s)
        yield from finish("policy", 1, STANDBY)
        yield from _fail_over(fleet, console, steady_s)
    fleet.wait_until_current(STANDBY)
    yield from finish("failover", STANDBY)
    yield from _measure_files(fleet)
    fleet.check_reports(STANDBY)
    fleet.check_drifting(fleet.node_count, STANDBY)


def _fill(fleet: Fleet[BulkZone], nodes: int, rest_s: float) -> Figures:
    started_s, started_cpu_s = time.monotonic(), cpu_s(fleet.root)
    fleet.grow(nodes)
    yield "nodes", fleet.node_count
    yield "fill_s", time.monotonic() - started_s
    yield "fill_cpu_per_node_us", (cpu_s(fleet.root) - started_cpu_s) / fleet.node_count * 1e6
    yield "fill_redials", fleet.dials - len(fleet.zones)
    yield "idle_cores", fleet.rest(rest_s)
    fleet.check_drifting(0)


def _add_standby(fleet: Fleet[BulkZone], steady_s: float) -> Figures:
    offset, started_s = fleet.read_offset(), time.monotonic()
    standby = fleet.deployment.start_controller(ROOT, STANDBY)
    fleet.deployment.unpin()
    fleet.wait_until_indexed(offset, STANDBY)
    yield "standby_ready_s", time.monotonic() - started_s
    leader_cores, standby_cores = used_cores([fleet.root, standby], steady_s)
    yield "steady_leader_cores", leader_cores
    yield "steady_standby_cores", standby_cores
    yield "steady_pending_nodes", next(fleet.poll()).read_model.pending_node_count


def _edit_policy(fleet: Fleet[BulkZone], steady_s: float) -> Figures:
    started_s = time.monotonic()
    fleet.edit_policy()
    fleet.wait_until_indexed(fleet.read_offset())
    yield "policy_current_s", time.monotonic() - started_s
    fleet.check_drifting(fleet.node_count)
    yield "after_policy_cores", used_cores([fleet.root], steady_s)[0]


def _fail_over(fleet: Fleet[BulkZone], console: ConsoleProbe, steady_s: float) -> Figures:
    dials = {zone: zone.dials for zone in fleet.zones}
    started_s = time.monotonic()
    fleet.root.kill()
    console.load_pages()
    fleet.deployment.wait_for_leader(ROOT, TIMEOUT_S)
    yield "failover_leader_s", time.monotonic() - started_s
    # Under load, there may be no moment at which all zones are in sync.
    for zone in fleet.zones:
        fleet.wait_for([zone], lambda zone: zone.dials > dials[zone] and zone.is_in_sync(), "reconnect")
    yield "failover_synced_s", time.monotonic() - started_s
    yield ("after_failover_cores", used_cores([fleet.deployment.controller(ROOT, STANDBY)], steady_s)[0])


def _measure_files(fleet: Fleet[BulkZone]) -> Figures:
    data_dir = fleet.deployment.data_dir(ROOT)
    etcd_file = fleet.deployment.directory / f"{ROOT}-etcd/member/snap/db"
    yield "etcd_file_mib", etcd_file.stat().st_size / 2**20
    yield "store_file_mib", (data_dir / "store.sqlite").stat().st_size / 2**20
    yield "data_dir_mib", sum(path.lstat().st_size for path in data_dir.rglob("*")) / 2**20
