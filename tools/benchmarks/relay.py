"""Benchmark: what nodes cost a relay, and the controller behind it.

`python -m tools.benchmarks.relay [NODES [PART...]]`. All nodes dial one real relay. The parts:

- `idle`: the nodes send only heartbeats.
- `reports`: each makes a report, at 100 a second. What the processes use when idle is taken off.
- `restart`: the relay is killed, and started again at once. The time runs until all nodes are LIVE.

The relay shares its cores with the load generator and etcd, so only its CPU time tells what it carries.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from souverix.v1 import node_pb2
from tools.benchmarks.deployment import Deployment, cpu_s, deployed, used_cores
from tools.benchmarks.linked_zone import LIMIT_S, LinkedZone
from tools.benchmarks.report import run_from_command_line, say, single_run
from tools.benchmarks.reports import STEADY_PER_S
from tools.benchmarks.resident import resident_mib
from tools.benchmarks.swarm.driver import Swarm
from tools.benchmarks.zone import IDLE_S, REST_S
from tools.lab.layout import DomainPlan
from tools.lab.processes import RunningProcess
from tools.lab.waiting import wait_until

NODES = 3_000
PARTS = ("idle", "reports", "restart")

DOMAIN, RELAY = "global", "relay"

Figures = dict[str, float]


def run(nodes: int = NODES, parts: Sequence[str] = PARTS) -> dict[str, Any]:
    """Returns the figures of the parts."""
    figures: Figures = {}
    with (
        deployed([DomainPlan(DOMAIN, kind="global", level="global")]) as deployment,
        Swarm(deployment.certificates, DOMAIN, deployment.relay_address(RELAY)) as swarm,
    ):
        site = _Site(deployment, swarm, nodes)
        for part in parts:
            say(
                f"relay: {part}; the processes are {[each.pid for each in site.processes.values()]}"
            )
            figures |= {f"{part}_{name}": value for name, value in getattr(site, part)().items()}
    return single_run("relay", next(iter(figures)), figures | {"nodes": nodes})


class _Site:
    """The parts."""

    def __init__(self, deployment: Deployment, swarm: Swarm, nodes: int) -> None:
        self._deployment, self._swarm = deployment, swarm
        self._zone = LinkedZone(deployment, DOMAIN, swarm)
        deployment.start_all()
        spec = node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_RELAY)
        deployment.call(DOMAIN, node_pb2.CreateNodeRequest(node_id=RELAY, spec=spec))
        self.processes: dict[str, RunningProcess] = {
            "relay": deployment.start_relay(DOMAIN, RELAY),
            "controller": deployment.controller(DOMAIN),
        }
        request = node_pb2.GetNodeRequest(name=f"nodes/{RELAY}")
        wait_until(lambda: deployment.call(DOMAIN, request).node.HasField("inventory"), "the relay")
        self._empty_mib = resident_mib(self.processes["relay"].pid)
        self._zone.fill(nodes)
        time.sleep(REST_S)
        self._duration_s, before = swarm.whole_intervals_s(IDLE_S), swarm.counters()
        cores = used_cores(list(self.processes.values()), self._duration_s)
        self._idle_cores = dict(zip(self.processes, cores, strict=True))
        self._heartbeats = swarm.counters().heartbeats - before.heartbeats

    def idle(self) -> Figures:
        added_mib = resident_mib(self.processes["relay"].pid) - self._empty_mib
        return {f"{name}_cores": cores for name, cores in self._idle_cores.items()} | {
            "heartbeats_per_s": self._heartbeats / self._duration_s,
            "relay_kib_a_node": added_mib * 1024 / self._swarm.size,
        }

    def reports(self) -> Figures:
        swarm, nodes = self._swarm, range(self._swarm.size)
        before_s = {name: cpu_s(process) for name, process in self.processes.items()}
        duration_s = swarm.whole_intervals_s(len(nodes) / STEADY_PER_S + REST_S)
        swarm.report_states(nodes, len(nodes), STEADY_PER_S)
        time.sleep(duration_s)
        used_s = {
            name: cpu_s(process) - before_s[name] - self._idle_cores[name] * duration_s
            for name, process in self.processes.items()
        }
        self._zone.check_reports(nodes)
        return {f"{name}_us": each / len(nodes) * 1e6 for name, each in used_s.items()}

    def restart(self) -> Figures:
        began_s = time.monotonic()
        self.processes["relay"].kill()
        self._swarm.wait(lambda now: not now.live, LIMIT_S)
        relay = self.processes["relay"] = self._deployment.start_relay(DOMAIN, RELAY)
        is_back = self._zone.wait_until_linked(began_s) and self._zone.wait_until_shown_live(
            began_s
        )
        live = self._swarm.counters().live
        return {
            "s": time.monotonic() - began_s,
            "live": live if is_back else min(live, self._zone.shown_live()),
            "relay_cpu_s": cpu_s(relay),
        }


if __name__ == "__main__":
    run_from_command_line(run, NODES, PARTS)
