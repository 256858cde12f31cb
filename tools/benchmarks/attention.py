"""Benchmark: a root policy makes nearly all nodes of a large fleet drift.

`python -m tools.benchmarks.attention [NODES]`. The time runs from before the call until attention items cover every
node listed as drifting. The run times out after `LIMIT_S`, in which case `covered` is less than `drifting`, and `s` is
the time that the rest would take at the same rate.
"""

from __future__ import annotations

import time
from typing import Any

from souverix.v1 import attention_pb2, policy_pb2
from tools.benchmarks.deployment import Deployment, cpu_s
from tools.benchmarks.recorded_fleet import DOMAIN, count_nodes, recorded_fleet
from tools.benchmarks.report import print_progress, run_from_command_line, single_run
from tools.benchmarks.resident import resident_mib

NODES = 100_000

#: The timeouts for the queue to become complete: after startup, and after the policy change.
START_LIMIT_S = 600.0
LIMIT_S = 60.0

#: The queue's polling interval.
ASK_S = 0.25

#: The nodes that get an item for their drift.
DRIFTING = "drift.state = DRIFTING AND phase = ACTIVE"

_DRIFT_ITEMS = attention_pb2.ListAttentionItemsRequest(kinds=[attention_pb2.ATTENTION_KIND_NODE_DRIFT], page_size=1000)


def run(nodes: int = NODES) -> dict[str, Any]:
    """Returns the seconds until the queue is complete. Raises `RuntimeError` if it is incomplete at the start."""
    with recorded_fleet(nodes) as deployment:
        controller, began_s = deployment.controller(DOMAIN), time.monotonic()
        before = count_nodes(deployment, DRIFTING)
        if _wait_until_covered(deployment, before, began_s + START_LIMIT_S) != before:
            raise RuntimeError(f"the queue does not cover {before} drifting nodes after the start")
        start_s = time.monotonic() - began_s
        print_progress(f"attention: covers {before} nodes after {start_s:.0f} s; now the policy")
        spec = policy_pb2.PolicySpec(version="v1", enforced=True)
        spec.components["gateway"].target_version = "1.5.9"
        began_s, before_cpu_s = time.monotonic(), cpu_s(controller)
        deployment.call(DOMAIN, policy_pb2.CreatePolicyRequest(domain=DOMAIN, policy_id="release", spec=spec))
        while (drifting := count_nodes(deployment, DRIFTING)) == before:
            time.sleep(ASK_S)
        lists_s = time.monotonic() - began_s
        covered = _wait_until_covered(deployment, drifting, began_s + LIMIT_S)
        waited_s = time.monotonic() - began_s
        figures = {
            "s": waited_s * (drifting - before) / max(1, covered - before),
            "waited_s": waited_s,
            "cpu_s": cpu_s(controller) - before_cpu_s,
            "lists_s": lists_s,
            "drifting": drifting,
            "covered": covered,
            "after_start_s": start_s,
            "resident_mib": resident_mib(controller.pid),
        }
    return single_run("attention", "s", figures)


def _wait_until_covered(deployment: Deployment, nodes: int, end_s: float) -> int:
    """Waits until the queue is complete and covers `nodes` nodes, or until `end_s`. Returns the number covered."""
    with deployment.stub(DOMAIN) as stub:
        while True:
            page = stub.ListAttentionItems(_DRIFT_ITEMS, timeout=LIMIT_S)
            covered: int = sum(item.node_count or 1 for item in page.items)
            if (page.complete and covered == nodes) or time.monotonic() > end_s:
                return covered
            time.sleep(ASK_S)


if __name__ == "__main__":
    run_from_command_line(lambda nodes, _: run(nodes), NODES, parts=())
