"""Computes edge health on every request. Health is never stored.

Health is unknown in any part of the fleet that this controller cannot reach. The time at which contact was lost comes
from node connectivity and controller link states (see docs/reference/twins.md).
"""

import enum
from dataclasses import dataclass
from typing import NamedTuple

from controller.features.graph.topology import FleetTopology
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.graph.edges import declaring_domain
from controller.fleet.graph.vertices import CONTROLLERS, NODES, Edge, EdgeType, parse_vertex_id
from controller.fleet.state_view import StateView, committed_state, get_authority_table, get_subject_domains, timestamp
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.hops import Hop
from federation.events.aspects import ACTUAL_STATE, LIFECYCLE, LINK_STATE
from souverix.v1 import graph_pb2, lifecycle_pb2, node_pb2


class HealthState(enum.IntEnum):
    """The health of an edge. Values match `souverix.v1.EdgeHealthState`."""

    OK = 1
    DEGRADED = 2
    DOWN = 3
    UNKNOWN = 4


class HealthCondition(NamedTuple):
    """The health of a vertex or edge. `since_ms` is the Unix time at which contact was lost, if applicable."""

    health: HealthState
    reason: str = ""
    since_ms: int | None = None


HEALTHY = HealthCondition(HealthState.OK)

#: The higher rank wins when conditions are combined. DOWN outranks UNKNOWN, because it is certain.
_RANK = {HealthState.OK: 0, HealthState.DEGRADED: 1, HealthState.UNKNOWN: 2, HealthState.DOWN: 3}

#: Phases in which a node provides no service to others.
_OUT_OF_SERVICE = {
    lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED: "QUARANTINED",
    lifecycle_pb2.LIFECYCLE_PHASE_RETIRED: "RETIRED",
}

#: Connectivity modes in which a node's link is degraded.
_DEGRADED_MODES = (Mode.DELAYED, Mode.EDGE_CACHED, Mode.RETURNING, Mode.REPLAYING)

#: Maps a node's connectivity mode to the health of the edge to its relay or controller.
UPLINK_HEALTH: dict[int, HealthState] = {
    Mode.UNKNOWN: HealthState.UNKNOWN,
    Mode.LIVE: HealthState.OK,
    **dict.fromkeys(_DEGRADED_MODES, HealthState.DEGRADED),
    Mode.AUTONOMOUS: HealthState.DOWN,
    Mode.DISCONNECTED: HealthState.DOWN,
}

#: The edge types that carry traffic. Other types have no health status.
TYPES_WITH_HEALTH = (EdgeType.SIGNALING, EdgeType.MEDIA, EdgeType.CONTROL, EdgeType.BYPASS)


@dataclass(frozen=True, slots=True)
class EdgeEvaluator:
    """Computes edge health for a single request."""

    state_view: StateView
    topology: FleetTopology
    freshness: Freshness
    #: The connected peer controllers that are still catching up.
    catching_up: frozenset[str] = frozenset()

    def evaluate(self, edge: Edge) -> HealthCondition | None:
        """Returns the condition of an edge, or None for a type without health."""
        if edge.type not in TYPES_WITH_HEALTH:
            return None
        if edge.relationship:
            if end := self.topology.ambiguous_end(edge):
                return HealthCondition(
                    HealthState.UNKNOWN, f"{end} is ambiguous: its ID is in use outside the relationship's domain"
                )
            return worse_condition(self._endpoint_condition(edge, edge.start), self._endpoint_condition(edge, edge.end))
        if edge.start.startswith(f"{CONTROLLERS}/"):
            return self.evaluate_session(parse_vertex_id(edge.start), parse_vertex_id(edge.end))
        return self._uplink_condition(edge.start)

    # Endpoints of declared edges.

    def _endpoint_condition(self, edge: Edge, vertex: str) -> HealthCondition:
        if not self.topology.exists(vertex):
            is_inherited = not get_authority_table(self.state_view).is_within(
                declaring_domain(edge), self.freshness.own_domain
            )
            if is_inherited and not get_subject_domains(
                self.state_view, vertex
            ):  # The vertex may be in a sibling domain.
                return HealthCondition(HealthState.UNKNOWN, f"{vertex} is unknown to this controller")
            return HealthCondition(HealthState.DOWN, f"{vertex} was deleted or is unknown to this controller")
        if not vertex.startswith(f"{NODES}/"):
            return self._build_unreachable_condition(vertex, parse_vertex_id(vertex)) or HEALTHY
        domain = self.topology.vertex_domain(vertex)
        phase = LIFECYCLE.read(self.state_view, domain, vertex)
        if phase is not None and phase.phase in _OUT_OF_SERVICE:
            return HealthCondition(HealthState.DOWN, f"{vertex} is {_OUT_OF_SERVICE[phase.phase]}")
        return self._build_unreachable_condition(vertex, domain) or self._build_node_condition(vertex, domain)

    def _build_node_condition(self, vertex: str, domain: str) -> HealthCondition:
        """Derives a node's condition from its connectivity and its last report.

        An autonomous node has unknown health, because it may still serve traffic without its controller.
        """
        mode, since_ms = self._read_mode(vertex, domain)
        if mode is Mode.DISCONNECTED:
            return HealthCondition(HealthState.DOWN, f"{vertex} is DISCONNECTED")
        if mode in (Mode.AUTONOMOUS, Mode.UNKNOWN):
            return HealthCondition(HealthState.UNKNOWN, f"{vertex} is not reporting", since_ms)
        report = ACTUAL_STATE.read(self.state_view, domain, vertex)
        health = report.runtime.health if report is not None else 0
        if health == node_pb2.RUNTIME_HEALTH_FAILED:
            return HealthCondition(HealthState.DOWN, f"{vertex} reports FAILED")
        if health == node_pb2.RUNTIME_HEALTH_DEGRADED:
            return HealthCondition(HealthState.DEGRADED, f"{vertex} reports DEGRADED")
        if mode in _DEGRADED_MODES:
            return HealthCondition(HealthState.DEGRADED, f"{vertex} is {mode.name}")
        if health != node_pb2.RUNTIME_HEALTH_OK:
            return HealthCondition(HealthState.UNKNOWN, f"{vertex} has not reported its health")
        return HEALTHY

    # Derived edges.

    def _uplink_condition(self, node: str) -> HealthCondition:
        """Returns the condition of the edge from a node to its relay or controller."""
        domain = self.topology.vertex_domain(node)
        unreachable = self._build_unreachable_condition(node, domain)
        if unreachable is not None:
            return unreachable
        mode, since_ms = self._read_mode(node, domain)
        if mode is Mode.UNKNOWN:
            return HealthCondition(HealthState.UNKNOWN, f"{node} has never connected", since_ms)
        return HEALTHY if mode is Mode.LIVE else HealthCondition(UPLINK_HEALTH[mode], f"{node} is {mode.name}")

    def find_session_hop(self, child: str, parent: str) -> Hop:
        """Returns the link between two controllers, directed away from this controller."""
        domain = self.topology.vertex_domain(f"{CONTROLLERS}/{child}")
        is_downstream = get_authority_table(self.state_view).is_within(
            self.topology.vertex_domain(f"{CONTROLLERS}/{parent}"), self.freshness.own_domain
        )
        return Hop(parent, child, domain) if is_downstream else Hop(child, parent, domain)

    def evaluate_session(self, child: str, parent: str) -> HealthCondition:
        """Returns the condition of a sync session, as reported by the endpoint closer to this controller."""
        local_controller = committed_state(self.state_view).controller
        hop = self.find_session_hop(child, parent)
        reporter, peer = hop.near, hop.far
        if reporter != local_controller:
            vertex = f"{CONTROLLERS}/{reporter}"
            unreachable = self._build_unreachable_condition(vertex, self.topology.vertex_domain(vertex))
            if unreachable is not None:
                return unreachable
        if self.freshness.measure_replay(hop.domain) is not None:
            return HealthCondition(HealthState.DEGRADED, f"{child} is replaying its backlog")
        since_ms = self.freshness.get_link_down_since_ms(hop)
        if (
            since_ms is not None
            and self.freshness.get_link_schedule(hop) is None
            and not self.freshness.is_between_syncs(self.topology.vertex_domain(f"{CONTROLLERS}/{peer}"))
        ):
            return HealthCondition(HealthState.DOWN, f"{reporter} is disconnected from {peer}", since_ms)
        if reporter == local_controller and peer in self.catching_up:
            return HealthCondition(HealthState.DEGRADED, f"sync with {peer} is lagging")
        if since_ms is not None:
            return HEALTHY  # The link is closed as planned.
        # An "up" record can be left over from before a restart. `Freshness` decides when it is evidence.
        vertex = f"{CONTROLLERS}/{peer}"
        domain = self.topology.vertex_domain(vertex)
        return self._build_unreachable_condition(vertex, domain) or HEALTHY

    def _build_unreachable_condition(self, vertex: str, domain: str) -> HealthCondition | None:
        """Returns an UNKNOWN condition if the domain's controller is unreachable, and None otherwise."""
        since_ms = self.freshness.unreachable_since_ms(domain)
        if since_ms is None:
            return None
        reason = "is unreachable"
        if self.freshness.measure_replay(domain) is not None:
            reason = "is catching up"
        elif self.freshness.schedules(domain):
            reason = "is waiting for its next scheduled sync"
        elif self.freshness.is_air_gapped(domain):
            reason = "is air-gapped"
        elif self.freshness.is_between_syncs(domain):
            reason = "is between syncs"
        return HealthCondition(HealthState.UNKNOWN, f"the controller of {vertex} {reason}", since_ms)

    def _read_mode(self, vertex: str, domain: str) -> tuple[Mode, int | None]:
        link = LINK_STATE.read(self.state_view, domain, vertex)
        if link is None or int(link.mode) not in set(Mode):
            return Mode.UNKNOWN, None
        since = link.last_seen_time if link.HasField("last_seen_time") else link.since
        return Mode(link.mode), since.ToMilliseconds() or None


def worse_condition(first: HealthCondition, second: HealthCondition) -> HealthCondition:
    """Returns the worse of two conditions. If both are unknown, the earlier `since_ms` is used."""
    if first.health is second.health is HealthState.UNKNOWN:
        times = [candidate.since_ms for candidate in (first, second) if candidate.since_ms is not None]
        return HealthCondition(HealthState.UNKNOWN, first.reason, min(times, default=None))
    return max(first, second, key=lambda condition: _RANK[condition.health])


def fill_health(message: graph_pb2.EdgeHealth, condition: HealthCondition) -> None:
    """Copies a condition into an `EdgeHealth` message."""
    message.state = graph_pb2.EdgeHealthState.Name(condition.health)  # type: ignore[assignment]
    message.reason = condition.reason
    if condition.since_ms:  # Zero for a link that has never been up.
        message.unreachable_since_time.CopyFrom(timestamp(condition.since_ms))
