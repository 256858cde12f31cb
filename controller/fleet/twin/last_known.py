"""Decides whether a node's health, drift state and compliance are current or only last known.

Nodes report only changes, so a report is current for as long as a change would reach this controller: the node is
connected and has uploaded its backlog, and its controller is reachable. Otherwise the twin keeps the reported values,
and labels them with `Node.last_known_time`.

Counts and filters cannot carry that label, so they treat a last known good status as unknown. A problem counts until
the node reports that it is fixed. For example, an offline node that was healthy and drifting matches
`health = UNKNOWN AND drift.state = DRIFTING`.
"""

from typing import Final, NamedTuple

from controller.fleet.state_view import set_time
from controller.fleet.twin.connectivity import PRESENT_MS, get_evidence_ms, synced_ms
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
    "compliance": StatusValues(drift_pb2.COMPLIANCE_STATE_COMPLIANT, drift_pb2.COMPLIANCE_STATE_UNKNOWN),
}

#: The drift states that count as a problem even if they are only last known.
DRIFT_PROBLEMS: Final = (drift_pb2.DRIFT_STATE_DRIFTING, drift_pb2.DRIFT_STATE_OUT_OF_DATE)

#: The statuses that are also only last known if a node has value limits that its controller has not acknowledged.
LIMITED_STATUSES: Final = ("drift_state", "compliance")


def is_report_current(until_ms: int, domain: str, freshness: Freshness) -> bool:
    """Returns whether the last report of a node in `domain` is current. `until_ms` comes from `unchanged_until_ms`."""
    return until_ms == PRESENT_MS and freshness.unreachable_since_ms(domain) is None


def fill_last_known_time(node: node_pb2.Node, until_ms: int, report_ms: int, freshness: Freshness) -> None:
    """Labels a node's report as last known unless it is current.

    `node.connectivity` must already be populated. `until_ms` comes from `unchanged_until_ms`.
    """
    if not is_report_current(until_ms, node.domain, freshness):
        set_time(node.last_known_time, synced_ms(until_ms, get_evidence_ms(node, report_ms), node.domain, freshness))


def fill_drift_gauge_time(node: node_pb2.Node, freshness: Freshness, *, has_limits: bool) -> None:
    """Dates a composed node's drift by its gauges, unless its report is current and its value limits are acknowledged.

    An acknowledgement (`controller.fleet.twin.limit_acks`) is not enough for a last known report: for example, a node
    that was moved while offline has left its newer gauges in its former domain.
    """
    if not (has_limits and node.HasField("gauge_time")):
        return
    gauge_ms = node.gauge_time.ToMilliseconds()
    if node.HasField("last_known_time"):
        may_be_outdated = gauge_ms < node.last_known_time.ToMilliseconds()
    else:
        may_be_outdated = freshness.awaits_limit_ack(node.domain)
    if may_be_outdated:
        set_time(node.drift.gauge_time, gauge_ms)
