"""Replicas and external etcd members that are down."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import AvailabilitySignal
from souverix.formatting import format_fault_tolerance
from souverix.v1 import attention_pb2

REPLICA_DOWN = AttentionKind(
    attention_pb2.ATTENTION_KIND_REPLICA_DOWN,
    weight=20,
    title="Replica {id} is down",
    group_title="{count} replicas are down in {domain}",
    group_next_step="get replicas",
    has_start_time=False,
    from_log=False,
)

ETCD_MEMBER_DOWN = AttentionKind(
    attention_pb2.ATTENTION_KIND_ETCD_MEMBER_DOWN,
    weight=20,
    title="An etcd member of {id} is down",
    group_title="{count} controllers have an etcd member down in {domain}",
    group_next_step="get replicas",
    has_start_time=False,
    from_log=False,
)

ETCD_UNAVAILABLE = AttentionKind(
    attention_pb2.ATTENTION_KIND_ETCD_UNAVAILABLE,
    weight=20,
    title="The etcd cluster of {id} is unavailable",
    group_title="{count} controllers have an unavailable etcd cluster in {domain}",
    group_next_step="get replicas",
    has_start_time=False,
    from_log=False,
)


@probe()
def probe_availability(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition for each replica that is down, one for all failed endpoints, and one for a lost quorum."""
    controller = f"controllers/{context.controller}"
    for signal in context.signals.read(AvailabilitySignal):
        tolerance = format_fault_tolerance(signal.fault_tolerance)
        for replica in signal.down_replicas:
            yield Condition(
                REPLICA_DOWN,
                context.domain,
                f"{controller}/replicas/{replica}",
                Severity.HIGH,
                context.now_ms,
                f"replica {replica} is not running or cannot reach etcd: start it, or delete it if it was "
                f"decommissioned; {tolerance}",
                "souverixctl get replicas",
                about=f"{replica} of {context.controller}",
            )
        if signal.is_etcd_unavailable:
            yield Condition(
                ETCD_UNAVAILABLE,
                context.domain,
                controller,
                Severity.CRITICAL,
                context.now_ms,
                "etcd has lost its quorum, or this replica cannot reach it; writes need a majority of the etcd members",
                "souverixctl get replicas",
            )
        if signal.down_endpoints:
            yield Condition(
                ETCD_MEMBER_DOWN,
                context.domain,
                controller,
                Severity.HIGH,
                context.now_ms,
                f"etcd is not serving at {', '.join(signal.down_endpoints)}; {tolerance}",
                "souverixctl get replicas",
            )
