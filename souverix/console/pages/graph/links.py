"""Describes the graph's edges: their types, their health, and the sync links between controllers."""

from typing import NamedTuple

from souverix.console.display import EnumTable
from souverix.v1 import graph_pb2

#: Labels for edge health states, worst first.
HEALTHS = EnumTable(
    {
        graph_pb2.EDGE_HEALTH_STATE_DOWN: "down",
        graph_pb2.EDGE_HEALTH_STATE_DEGRADED: "degraded",
        graph_pb2.EDGE_HEALTH_STATE_UNKNOWN: "unknown",
        graph_pb2.EDGE_HEALTH_STATE_OK: "healthy",
    },
    "unknown",
)

#: Labels for the edge types that have a health state.
TYPES = EnumTable(
    {
        graph_pb2.EDGE_TYPE_SIGNALING: "signalling",
        graph_pb2.EDGE_TYPE_MEDIA: "media",
        graph_pb2.EDGE_TYPE_BYPASS: "bypass",
        graph_pb2.EDGE_TYPE_CONTROL: "control",
    },
    "unknown",
)

_SYNC_LABELS = {"healthy": "syncing", "degraded": "catching up", "down": "disconnected"}


class SyncStatus(NamedTuple):
    """The status of the link from a domain's controller to its parent."""

    #: A `HEALTHS` label, or "idle" for a link that is closed as planned.
    health: str
    label: str
    #: Whether a session is open, so that events flow in both directions.
    is_open: bool = False


def describe_sync(entry: graph_pb2.OutlineEntry) -> SyncStatus | None:
    """Returns the status of a domain's sync link, or None if the domain has no link of its own."""
    if not entry.HasField("link"):
        return None
    domain, link = entry.domain, entry.link
    health = HEALTHS.get(link.health.state, "unknown")
    if domain.controller_revoked:
        return SyncStatus("down", "revoked")
    if not domain.HasField("as_of_time"):
        return SyncStatus("unknown", "never synced")
    if link.direction == graph_pb2.SYNC_DIRECTION_BOTH:
        return SyncStatus(health, _SYNC_LABELS.get(health, health), is_open=True)
    if domain.air_gap.domain == domain.id:
        is_overdue = domain.air_gap.overdue
        return SyncStatus("down", "overdue") if is_overdue else SyncStatus("idle", "air-gapped")
    if health == "healthy" and link.direction == graph_pb2.SYNC_DIRECTION_NONE:
        return SyncStatus("idle", "between syncs")
    return SyncStatus(health, _SYNC_LABELS.get(health, health))


def edge_source(edge: graph_pb2.Edge) -> str:
    """Returns an edge's `from` field, which needs `getattr` because its name is a Python keyword."""
    return str(getattr(edge, "from"))


def edge_health(edge: graph_pb2.Edge | None) -> str:
    """Returns an edge's health label, or "unknown" if `edge` is None."""
    return HEALTHS.get(edge.health.state if edge else 0, "unknown")


def rank_health(edge: graph_pb2.Edge | None) -> int:
    """Returns a key that sorts edges by health, worst first."""
    return [*HEALTHS.values()].index(edge_health(edge))
