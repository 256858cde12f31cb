"""Detects nodes with a low battery."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import IN_SERVICE, CheckedNode, GroupMembers, node_check
from controller.fleet.attention.rules import LOW_BATTERY_PCT
from controller.fleet.twin.measurements import NodeChange
from souverix.v1 import attention_pb2

NODE_BATTERY_LOW = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_BATTERY_LOW,
    weight=8,
    title="{id} has a low battery",
    group_title="{count} nodes in {domain} have a low battery",
    group_next_step=f"get nodes --domain {{domain}} --filter 'battery < {LOW_BATTERY_PCT}' -o wide",
    has_start_time=False,
)


@node_check(
    stages=IN_SERVICE,
    candidates=lambda fleet: fleet.column("battery_pct") < LOW_BATTERY_PCT,
    members=lambda fleet: [GroupMembers(NODE_BATTERY_LOW, True, fleet.now_ms)],
    ignores=NodeChange.POLICIES,
)
def check_battery(node: CheckedNode) -> Iterator[Condition]:
    """Checks the battery level in the node's latest report."""
    runtime = node.report.runtime
    if runtime.HasField("battery_pct") and runtime.battery_pct < LOW_BATTERY_PCT:
        message = f"battery level is {runtime.battery_pct}%"
        yield node.condition(NODE_BATTERY_LOW, node.now_ms, message)
