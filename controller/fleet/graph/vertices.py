"""Vertex names, vertex kinds and edge types in the fleet graph.

Enum values match `souverix/v1/graph.proto`.
"""

import enum
from typing import NamedTuple

from souverix.v1 import graph_pb2


class VertexKind(enum.IntEnum):
    """The kind of object that a vertex represents."""

    DOMAIN = 1
    CONTROLLER = 2
    NODE = 3
    RELAY = 4
    TRUST_DOMAIN = 5


class EdgeType(enum.IntEnum):
    """The type of an edge. For every type except CONTAINS, the source vertex depends on the target."""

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
    """A directed edge. `relationship` is the resource name of a declared edge, or empty for a derived edge."""

    start: str
    end: str
    type: EdgeType
    relationship: str = ""

    def other(self, vertex: str) -> str:
        """Returns the endpoint opposite `vertex`."""
        return self.end if vertex == self.start else self.start


#: The edge types that users can declare. The other types are derived.
DECLARABLE_EDGE_TYPES = range(EdgeType.SIGNALING, EdgeType.MEMBER + 1)

DOMAINS, CONTROLLERS, NODES, TRUST_DOMAINS = "domains", "controllers", "nodes", "trust-domains"

#: All collections that contain vertices.
COLLECTIONS = (DOMAINS, CONTROLLERS, NODES, TRUST_DOMAINS)


def make_vertex_name(collection: str, vertex_id: str) -> str:
    """Returns the vertex name "{collection}/{id}"."""
    return f"{collection}/{vertex_id}"


def parse_vertex_id(vertex: str) -> str:
    """Returns the ID part of a vertex name."""
    return vertex.partition("/")[2]


def edge_endpoints(spec: graph_pb2.RelationshipSpec) -> tuple[str, str]:
    """Returns the source and target vertices of a declared edge."""
    start = make_vertex_name(NODES, spec.from_node) if spec.from_node else make_vertex_name(DOMAINS, spec.from_domain)
    end = make_vertex_name(NODES, spec.to_node) if spec.to_node else make_vertex_name(DOMAINS, spec.to_domain)
    return start, end
