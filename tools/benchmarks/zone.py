"""Benchmark: all nodes of a full zone reconnect at once, and then stay idle.

`python -m tools.benchmarks.zone [NODES [PART...]]`. The parts:

- `reports`: 98% of the nodes disconnect, buffer seven reports each, and redial simultaneously.
- `kill`: the only running replica is killed, and restarted immediately.
- `failover`: the leader is killed, and a standby takes over.
- `idle`: the nodes send only heartbeats.

A run of all parts grows one zone. It measures reconnects with a tenth of the nodes, idle usage with a fifth, and then
both with all nodes. Explicitly selected parts run only with all nodes. Each figure's name includes the node count.

A reconnect is complete when the nodes and the controller agree that all are LIVE. If the nodes connect too slowly (see
`linked_zone`), the measurement is abandoned, and `live` is less than the node count.
"""

import math
import time
from collections.abc import Sequence
from typing import Any

from tools.benchmarks.deployment import Deployment, cpu_s, create_deployment, used_cores
from tools.benchmarks.linked_zone import LinkedZone
from tools.benchmarks.report import print_progress, run_from_command_line, single_run
from tools.benchmarks.resident import resident_mib
from tools.benchmarks.swarm.driver import Swarm
from tools.lab.layout import DomainPlan
from tools.lab.processes import RunningProcess
from tools.lab.waiting import wait_until

NODES = 10_000
RETURNS = ("reports", "kill", "failover")
PARTS = (*RETURNS, "idle")

#: Reports in each backlog: one every five minutes for half an hour, and one on reconnecting.
REPORTS = 7

#: One in this many nodes stays connected while the others reconnect with backlogs.
STAYING_ONE_IN = 50

#: Seconds before each part, in which links become steady and the controller finishes its background work.
REST_S = 6.0

#: The minimum duration of the idle measurement, which is rounded up to whole heartbeat intervals.
IDLE_S = 10.0

#: The timeout for nodes to detect a closed connection, or for a standby to read the log.
WAIT_S = 120.0

DOMAIN = "global"

#: A replica logs this whenever it becomes the leader.
_ACQUIRED = "acquired leadership"

Figures = dict[str, float]


def run(nodes: int = NODES, parts: Sequence[str] = PARTS) -> dict[str, Any]:
    """Returns the figures of all parts and sizes."""
    stages = {nodes: parts}
    if parts == PARTS:
        stages = {nodes // 10: RETURNS, nodes // 5: ("idle",), **stages}
    figures: Figures = {}
    with (
        create_deployment([DomainPlan(DOMAIN, kind="global", level="global", replicas=2)]) as deployment,
        Swarm(deployment.certificates, DOMAIN, deployment.address(DOMAIN)) as swarm,
    ):
        zone = _Zone(deployment, swarm)
        for size, chosen in stages.items():
            zone.linked.grow(size)
            for part in chosen:
                time.sleep(REST_S)
                print_progress(f"zone: {part} with {size} nodes; the leader is process {zone.leader.pid}")
                part_figures = {f"{part}_{size}_{k}": v for k, v in getattr(zone, part)().items()}
                print_progress(f"zone: {part_figures}")
                figures |= part_figures
    return single_run("zone", next(iter(figures)), figures)


class _Zone:
    """The benchmark's parts. Between parts, only one replica runs, and the nodes know only its address."""

    def __init__(self, deployment: Deployment, swarm: Swarm) -> None:
        self._deployment = deployment
        self._swarm = swarm
        self.linked = LinkedZone(deployment, DOMAIN, swarm)
        deployment.start_etcd(DOMAIN)
        deployment.start_controller(DOMAIN)
        deployment.wait_for_leader(DOMAIN)

    @property
    def leader(self) -> RunningProcess:
        return self._deployment.controller(DOMAIN, self.linked.leader)

    def reports(self) -> Figures:
        swarm = self._swarm
        staying = math.ceil(swarm.size / STAYING_ONE_IN)
        away = range(staying, swarm.size)
        swarm.stop(away)
        swarm.wait(lambda now: now.live <= staying, WAIT_S)
        swarm.report_states(away, REPORTS * len(away))
        swarm.wait(lambda now: now.reports == swarm.ordered_reports, WAIT_S)
        time.sleep(REST_S)
        figures = self._measure_reconnect(time.monotonic(), self._count_leadership_terms(), starting=away)
        if figures["live"] == swarm.size:
            self.linked.check_reports(away)
        return {"nodes_per_s": max(0, figures["live"] - staying) / figures["s"], **figures}

    def kill(self) -> Figures:
        began_s, leaderships = self._kill_leader()
        self._deployment.start_controller(DOMAIN, self.linked.leader)
        return self._measure_reconnect(began_s, leaderships + 1)

    def failover(self) -> Figures:
        deployment, standby = self._deployment, 3 - self.linked.leader
        deployment.start_controller(DOMAIN, standby)
        written = self._applied_offset(self.linked.leader)
        wait_until(lambda: self._applied_offset(standby) >= max(1, written), "a standby", WAIT_S)
        self._swarm.point_at(*deployment.addresses(DOMAIN))
        time.sleep(REST_S)
        began_s, leaderships = self._kill_leader()
        self.linked.leader = standby
        figures = self._measure_reconnect(began_s, leaderships + 1)
        self._swarm.point_at(deployment.address(DOMAIN, standby))
        return figures

    def idle(self) -> Figures:
        before = self._swarm.counters()
        duration_s = self._swarm.whole_intervals_s(IDLE_S)
        (cores,) = used_cores([self.leader], duration_s)
        after = self._swarm.counters()
        return {
            "cores": cores,
            "live": min(before.live, after.live),
            "lost_links": after.lost_links - before.lost_links,
            "heartbeats_per_s": (after.heartbeats - before.heartbeats) / duration_s,
            "resident_mib": resident_mib(self.leader.pid),
        }

    def _kill_leader(self) -> tuple[float, int]:
        """Returns the time of the kill, and the number of leadership terms until then."""
        began_s = time.monotonic()
        self.leader.kill()
        self._swarm.wait(lambda now: not now.live, WAIT_S)
        return began_s, self._count_leadership_terms()

    def _measure_reconnect(self, began_s: float, expected_leaderships: int, starting: range = range(0)) -> Figures:
        before, before_cpu_s = self._swarm.counters(), cpu_s(self.leader)
        self._swarm.start(starting)
        is_linked = self.linked.wait_until_linked(began_s)
        linked_s = time.monotonic() - began_s
        is_shown = is_linked and self.linked.wait_until_shown_live(began_s)
        after = self._swarm.counters()
        live = self.linked.shown_live() if is_linked and not is_shown else after.live
        if live and self._count_leadership_terms() < max(1, expected_leaderships):
            raise RuntimeError(f"the controller no longer logs {_ACQUIRED!r}")
        return {
            "s": time.monotonic() - began_s,
            "live": min(live, after.live),
            "linked_s": linked_s,
            "cpu_s": cpu_s(self.leader) - before_cpu_s,
            "dials": after.dials - before.dials,
            "lost_links": after.lost_links - before.lost_links,
            "lost_leaderships": max(0, self._count_leadership_terms() - expected_leaderships),
        }

    def _count_leadership_terms(self) -> int:
        logs = self._deployment.directory.glob(f"{DOMAIN}-r*.log")
        return sum(log.read_text().count(_ACQUIRED) for log in logs)

    def _applied_offset(self, replica: int) -> int:
        """Returns the replica's applied offset, or 0 if it does not respond."""
        status = self._deployment.status(DOMAIN, replica)
        return status.applied_offset if status else 0


if __name__ == "__main__":
    run_from_command_line(run, NODES, PARTS)
