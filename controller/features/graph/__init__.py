"""The graph of nodes, domains and their relationships."""

from controller.features.graph.api import GraphService
from controller.rpc.host import Host
from souverix.v1 import graph_pb2


def install(host: Host) -> None:
    """Registers the graph RPCs."""
    host.serve(graph_pb2, GraphService(host))
