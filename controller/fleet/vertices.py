"""The names of vertices, and the types of vertices and edges, of the fleet graph.

The numbers are those of the protocol (`souverix/v1/graph.proto`).
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from souverix.v1 import graph_pb2


class VertexKind(enum.IntEnum):
    """The kind of object that a vertex stands for."""

    DOMAIN = 1
    CONTROLLER = 2
    NODE = 3
    RELAY = 4
    TRUST_DOMAIN = 5


class EdgeType(enum.IntEnum):
    """The meaning of an edge. Except for CONTAINS, the start of an edge depends on its end."""

    SIGNALING = 1
    MEDIA = 2
    CONTROL = 3
    BYPASS = 4
    MEMBER = 5
    CONTAINS = 6
    TRUST = 7


class Direction(enum.IntEnum):
    """The direction in which edges are followed."""

    OUT = 1
    IN = 2
    BOTH = 3


class Edge(NamedTuple):
    """One edge. `relationship` is the resource name of a declared edge, and empty for a derived one."""

    start: str
    end: str
    type: EdgeType
    relationship: str = ""

    def other(self, vertex: str) -> str:
        """Returns the other end of the edge."""
        return self.end if vertex == self.start else self.start


#: The types of edges that can be declared. Others follow from other facts.
DECLARABLE = range(EdgeType.SIGNALING, EdgeType.MEMBER + 1)

DOMAINS, CONTROLLERS, NODES, TRUST_DOMAINS = "domains", "controllers", "nodes", "trust-domains"

#: All collections that contain vertices.
COLLECTIONS = (DOMAINS, CONTROLLERS, NODES, TRUST_DOMAINS)


def named(collection: str, vertex_id: str) -> str:
    """Returns the name of a vertex."""
    return f"{collection}/{vertex_id}"


def id_of(vertex: str) -> str:
    """Returns the plain id from the name of a vertex."""
    return vertex.partition("/")[2]


def ends_of(spec: graph_pb2.RelationshipSpec) -> tuple[str, str]:
    """Returns the start and the end of a declared edge."""
    start = named(NODES, spec.from_node) if spec.from_node else named(DOMAINS, spec.from_domain)
    end = named(NODES, spec.to_node) if spec.to_node else named(DOMAINS, spec.to_domain)
    return start, end
