"""Benchmark: the nodes of a full zone return all at once, and then stay idle.

`python -m tools.benchmarks.zone [NODES [PART...]]`. The parts:

- `reports`: all nodes but a fiftieth lose their links, make seven reports each, and dial at the same moment.
- `kill`: the only replica that runs is killed, and started again at once.
- `failover`: the leader is killed, and a standby takes over.
- `idle`: the nodes send only heartbeats.

One zone grows during a run of all parts: a tenth of the nodes return, a fifth is idle, and then all do both. Chosen
parts run only with all nodes. Each figure has the number of nodes in its name. A return ends when the nodes and the
controller's list agree that all are LIVE. It is given up when they fall behind (`linked_zone`): then `live` is less
than the number of nodes.
"""

from __future__ import annotations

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

#: Reports in each backlog: one every five minutes for half an hour, and one at the return.
REPORTS = 7

#: One of so many nodes keeps its link while the others return with reports.
STAYING_ONE_IN = 50

#: Seconds before each part, in which links become steady and the controller finishes its background work.
REST_S = 6.0

#: Least seconds for which idle links are measured. It is rounded up to whole intervals of heartbeats.
IDLE_S = 10.0

#: Seconds in which nodes notice that their connection is closed, or a standby reads the log.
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
                found = {f"{part}_{size}_{k}": v for k, v in getattr(zone, part)().items()}
                print_progress(f"zone: {found}")
                figures |= found
    return single_run("zone", next(iter(figures)), figures)


class _Zone:
    """The parts. Between them, one replica runs, and the nodes know only its address."""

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
        figures = self._measure_return(time.monotonic(), self._leaderships(), starting=away)
        if figures["live"] == swarm.size:
            self.linked.check_reports(away)
        return {"nodes_per_s": max(0, figures["live"] - staying) / figures["s"], **figures}

    def kill(self) -> Figures:
        began_s, leaderships = self._kill_leader()
        self._deployment.start_controller(DOMAIN, self.linked.leader)
        return self._measure_return(began_s, leaderships + 1)

    def failover(self) -> Figures:
        deployment, standby = self._deployment, 3 - self.linked.leader
        deployment.start_controller(DOMAIN, standby)
        written = self._applied_offset(self.linked.leader)
        wait_until(lambda: self._applied_offset(standby) >= max(1, written), "a standby", WAIT_S)
        self._swarm.point_at(*deployment.addresses(DOMAIN))
        time.sleep(REST_S)
        began_s, leaderships = self._kill_leader()
        self.linked.leader = standby
        figures = self._measure_return(began_s, leaderships + 1)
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
        """Returns the time of the kill, and the number of leaderships until then."""
        began_s = time.monotonic()
        self.leader.kill()
        self._swarm.wait(lambda now: not now.live, WAIT_S)
        return began_s, self._leaderships()

    def _measure_return(self, began_s: float, expected_leaderships: int, starting: range = range(0)) -> Figures:
        before, before_cpu_s = self._swarm.counters(), cpu_s(self.leader)
        self._swarm.start(starting)
        is_linked = self.linked.wait_until_linked(began_s)
        linked_s = time.monotonic() - began_s
        is_shown = is_linked and self.linked.wait_until_shown_live(began_s)
        after = self._swarm.counters()
        live = self.linked.shown_live() if is_linked and not is_shown else after.live
        if live and self._leaderships() < max(1, expected_leaderships):
            raise RuntimeError(f"the controller no longer logs {_ACQUIRED!r}")
        return {
            "s": time.monotonic() - began_s,
            "live": min(live, after.live),
            "linked_s": linked_s,
            "cpu_s": cpu_s(self.leader) - before_cpu_s,
            "dials": after.dials - before.dials,
            "lost_links": after.lost_links - before.lost_links,
            "lost_leaderships": max(0, self._leaderships() - expected_leaderships),
        }

    def _leaderships(self) -> int:
        logs = self._deployment.directory.glob(f"{DOMAIN}-r*.log")
        return sum(log.read_text().count(_ACQUIRED) for log in logs)

    def _applied_offset(self, replica: int) -> int:
        """0 if the replica does not answer."""
        status = self._deployment.status(DOMAIN, replica)
        return status.applied_offset if status else 0


if __name__ == "__main__":
    run_from_command_line(run, NODES, PARTS)
