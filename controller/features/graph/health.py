"""Computes the present health of an edge. It is computed for each request and never stored.

If a controller has no contact with a part of the fleet, the health there is unknown. Since when is taken from the
connectivity of nodes and from the links between controllers (docs/concepts/twins.md).
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import NamedTuple

from controller.features.graph.surroundings import Surroundings
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.edges import declaring_domain
from controller.fleet.facts import (
    Facts,
    committed_state,
    get_authority_table,
    subject_domains,
    timestamp,
)
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.hops import Hop
from controller.fleet.vertices import CONTROLLERS, NODES, Edge, EdgeType, parse_vertex_id
from federation.events.aspects import ACTUAL_STATE, LIFECYCLE, LINK_STATE
from souverix.v1 import graph_pb2, lifecycle_pb2, node_pb2


class Health(enum.IntEnum):
    """The health of an edge. The numbers are those of the protocol (`souverix.v1.EdgeHealthState`)."""

    OK = 1
    DEGRADED = 2
    DOWN = 3
    UNKNOWN = 4


class Condition(NamedTuple):
    """The health of a vertex or an edge, and since when it is unknown or a link is down (ms since the epoch)."""

    health: Health
    reason: str = ""
    since_ms: int | None = None


FINE = Condition(Health.OK)

#: Of two conditions, the one with the higher rank counts. DOWN ranks above UNKNOWN, because it is certain.
_RANK = {Health.OK: 0, Health.DEGRADED: 1, Health.UNKNOWN: 2, Health.DOWN: 3}

#: Phases in which a node provides no service to others.
_OUT_OF_SERVICE = {
    lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED: "QUARANTINED",
    lifecycle_pb2.LIFECYCLE_PHASE_RETIRED: "RETIRED",
}

#: Modes in which a node has a link that does not work normally.
_POORLY_LINKED = (Mode.DELAYED, Mode.EDGE_CACHED, Mode.RETURNING, Mode.REPLAYING)

#: The health of the edge from a node to its relay or controller, by the node's mode.
DELIVERY: dict[int, Health] = {
    Mode.UNKNOWN: Health.UNKNOWN,
    Mode.LIVE: Health.OK,
    **dict.fromkeys(_POORLY_LINKED, Health.DEGRADED),
    Mode.AUTONOMOUS: Health.DOWN,
    Mode.DISCONNECTED: Health.DOWN,
}

#: Types of edges that carry traffic. Only these have a health.
WITH_HEALTH = (EdgeType.SIGNALING, EdgeType.MEDIA, EdgeType.CONTROL, EdgeType.BYPASS)


@dataclass(frozen=True, slots=True)
class EdgeEvaluator:
    """Computes the health of edges for one answer."""

    facts: Facts
    surroundings: Surroundings
    freshness: Freshness
    #: The controllers whose sessions with this one are not in sync.
    catching_up: frozenset[str] = frozenset()

    def condition_of(self, edge: Edge) -> Condition | None:
        """Returns the condition of an edge, or None for a type without health."""
        if edge.type not in WITH_HEALTH:
            return None
        if edge.relationship:
            if end := self.surroundings.ambiguous_end(edge):
                return Condition(Health.UNKNOWN, f"the id of {end} has an owner elsewhere")
            return worst(self._end(edge, edge.start), self._end(edge, edge.end))
        if edge.start.startswith(f"{CONTROLLERS}/"):
            return self._session(parse_vertex_id(edge.start), parse_vertex_id(edge.end))
        return self._delivery(edge.start)

    # The ends of declared edges.

    def _end(self, edge: Edge, vertex: str) -> Condition:
        if not self.surroundings.exists(vertex):
            is_from_above = not get_authority_table(self.facts).is_within(
                declaring_domain(edge), self.freshness.own_domain
            )
            if is_from_above and not subject_domains(
                self.facts, vertex
            ):  # It may be a neighbour's.
                return Condition(Health.UNKNOWN, f"{vertex} is not known here")
            return Condition(Health.DOWN, f"{vertex} is deleted, or not known here")
        if not vertex.startswith(f"{NODES}/"):
            return self._unreachable_condition(vertex, parse_vertex_id(vertex)) or FINE
        domain = self.surroundings.domain_of(vertex)
        phase = LIFECYCLE.read(self.facts, domain, vertex)
        if phase is not None and phase.phase in _OUT_OF_SERVICE:
            return Condition(Health.DOWN, f"{vertex} is {_OUT_OF_SERVICE[phase.phase]}")
        return self._unreachable_condition(vertex, domain) or self._node_condition(vertex, domain)

    def _node_condition(self, vertex: str, domain: str) -> Condition:
        """Returns the condition of a node by its link and its last report. If the node is cut off from its controller,
        it may still serve others, so its health is unknown.
        """
        mode, since_ms = self._mode(vertex, domain)
        if mode is Mode.DISCONNECTED:
            return Condition(Health.DOWN, f"{vertex} is DISCONNECTED")
        if mode in (Mode.AUTONOMOUS, Mode.UNKNOWN):
            return Condition(Health.UNKNOWN, f"{vertex} is not heard of", since_ms)
        report = ACTUAL_STATE.read(self.facts, domain, vertex)
        health = report.runtime.health if report is not None else 0
        if health == node_pb2.RUNTIME_HEALTH_FAILED:
            return Condition(Health.DOWN, f"{vertex} reports FAILED")
        if health == node_pb2.RUNTIME_HEALTH_DEGRADED:
            return Condition(Health.DEGRADED, f"{vertex} reports DEGRADED")
        if mode in _POORLY_LINKED:
            return Condition(Health.DEGRADED, f"{vertex} is {mode.name}")
        return FINE

    # Derived edges.

    def _delivery(self, node: str) -> Condition:
        """Returns the condition of the edge from a node to the relay or controller through which it is reached."""
        domain = self.surroundings.domain_of(node)
        cut_off = self._unreachable_condition(node, domain)
        if cut_off is not None:
            return cut_off
        mode, since_ms = self._mode(node, domain)
        if mode is Mode.UNKNOWN:
            return Condition(Health.UNKNOWN, f"{node} was never heard of", since_ms)
        return FINE if mode is Mode.LIVE else Condition(DELIVERY[mode], f"{node} is {mode.name}")

    def _session(self, child: str, parent: str) -> Condition:
        """Returns the condition of a session between controllers, as seen by the end that is nearer to here."""
        me = committed_state(self.facts).controller
        domain = self.surroundings.domain_of(f"{CONTROLLERS}/{child}")
        above = self.surroundings.domain_of(f"{CONTROLLERS}/{parent}")
        below_here = get_authority_table(self.facts).is_within(above, self.freshness.own_domain)
        near, far = (parent, child) if below_here else (child, parent)
        if near != me:
            unreachable = self._unreachable_condition(
                f"{CONTROLLERS}/{near}", above if below_here else domain
            )
            if unreachable is not None:
                return unreachable
        since_ms = self.freshness.link_down_since_ms(Hop(near, far, domain))
        if since_ms is not None and self.freshness.link_schedule(Hop(near, far, domain)) is None:
            return Condition(Health.DOWN, f"{near} has no session with {far}", since_ms)
        if near == me and far in self.catching_up:
            return Condition(Health.DEGRADED, f"the session with {far} is not level")
        return FINE

    def _unreachable_condition(self, vertex: str, domain: str) -> Condition | None:
        """Returns None if the domain's controller can be reached from here, otherwise the condition UNKNOWN."""
        since_ms = self.freshness.unreachable_since_ms(domain)
        if since_ms is None:
            return None
        why = (
            "is between two syncs"
            if self.freshness.schedules(domain)
            else "cannot be reached from here"
        )
        return Condition(Health.UNKNOWN, f"the controller of {vertex} {why}", since_ms)

    def _mode(self, vertex: str, domain: str) -> tuple[Mode, int | None]:
        link = LINK_STATE.read(self.facts, domain, vertex)
        if link is None or int(link.mode) not in set(Mode):
            return Mode.UNKNOWN, None
        since = link.last_seen_time if link.HasField("last_seen_time") else link.since
        return Mode(link.mode), since.ToMilliseconds() or None


def worst(one: Condition, other: Condition) -> Condition:
    """Returns the condition of an edge from those of its two ends. If both are unknown, the earlier time counts."""
    if one.health is other.health is Health.UNKNOWN:
        times = [c.since_ms for c in (one, other) if c.since_ms is not None]
        return Condition(Health.UNKNOWN, one.reason, min(times, default=None))
    return max(one, other, key=lambda condition: _RANK[condition.health])


def fill_health(message: graph_pb2.EdgeHealth, condition: Condition) -> None:
    """Fills the message with the condition of an edge."""
    message.state = graph_pb2.EdgeHealthState.Name(condition.health)  # type: ignore[assignment]
    message.reason = condition.reason
    if condition.since_ms is not None:
        message.unreachable_since_time.CopyFrom(timestamp(condition.since_ms))
