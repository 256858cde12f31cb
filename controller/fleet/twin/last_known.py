"""Decides whether a node's health, drift state and compliance are current or only last known.

Nodes report only changes, so a report is current for as long as a change would reach this controller: the node is
connected and has uploaded its backlog, and its controller is reachable. Otherwise the twin keeps the reported values,
and labels them with `Node.last_known_time`.

Counts and filters cannot carry that label, so they treat a last known good status as unknown. A problem counts until
the node reports that it is fixed. For example, an offline node that was healthy and drifting matches
`health = UNKNOWN AND drift.state = DRIFTING`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from controller.fleet.state_view import set_time
from controller.fleet.twin.connectivity import PRESENT_MS, synced_ms
from controller.fleet.twin.freshness import Freshness
from souverix.v1 import drift_pb2, node_pb2


class StatusValues(NamedTuple):
    """The enum value that needs a current report, and the value that is counted instead without such a report."""

    good: int
    unknown: int


#: The statuses that are derived from a node's report, by read model column.
REPORTED_STATUSES: Final = {
    "health": StatusValues(node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_UNKNOWN),
    "drift_state": StatusValues(drift_pb2.DRIFT_STATE_IN_SPEC, drift_pb2.DRIFT_STATE_UNKNOWN),
    "compliance": StatusValues(
        drift_pb2.COMPLIANCE_STATE_COMPLIANT, drift_pb2.COMPLIANCE_STATE_UNKNOWN
    ),
}


def is_report_current(until_ms: int, domain: str, freshness: Freshness) -> bool:
    """Returns whether the last report of a node in `domain` is current. `until_ms` comes from `unchanged_until_ms`."""
    return until_ms == PRESENT_MS and freshness.unreachable_since_ms(domain) is None


def fill_last_known_time(node: node_pb2.Node, until_ms: int, freshness: Freshness) -> None:
    """Labels a node's report as last known unless it is current. `until_ms` comes from `unchanged_until_ms`."""
    if not is_report_current(until_ms, node.domain, freshness):
        set_time(node.last_known_time, synced_ms(until_ms, node.domain, freshness))


def fill_drift_gauge_time(node: node_pb2.Node, *, has_limits: bool) -> None:
    """Dates a composed node's last known drift by its gauges, if any value limit applies to the node.

    A zone holds back the gauges that cross none of the limits that it knows. Its silence until `last_known_time` thus
    says nothing about a limit that it had not received. Timestamps cannot show which limits those are: for example, a
    week-old limit can still be in a bundle that is on its way.
    """
    if has_limits and node.HasField("last_known_time"):
        gauge_ms = node.gauge_time.ToMilliseconds()
        if gauge_ms < node.last_known_time.ToMilliseconds():
            set_time(node.drift.gauge_time, gauge_ms)
