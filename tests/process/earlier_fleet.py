"""Calls to a fleet in which some programs are of an earlier release."""

from __future__ import annotations

from souverix.v1 import command_pb2, node_pb2
from tools.lab.clients import PRINCIPAL, Clients
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

TOP = DomainPlan("global", kind="global", level="global", log="sqlite")
ZONE = DomainPlan("zone", "global", log="sqlite")


def linked_nodes(controller: Clients) -> set[str]:
    reply = controller.stub.ListNodes(node_pb2.ListNodesRequest(), timeout=DEADLINE_S)
    return {node.id for node in reply.nodes}


def ping(controller: Clients, *nodes: str) -> None:
    """Sends a command to nodes, and waits until all have answered."""
    request = command_pb2.IssueCommandRequest(
        targets=command_pb2.Targets(nodes=nodes),
        action=command_pb2.Action(ping=command_pb2.Ping()),
    )
    command = controller.stub.IssueCommand(request, timeout=DEADLINE_S, metadata=PRINCIPAL).command
    done = command_pb2.DELIVERY_STATE_SUCCEEDED
    wait_until(
        lambda: (
            {d.node for d in controller.deliveries(command.name) if d.state == done} == set(nodes)
        ),
        f"the answers of {nodes}",
    )
