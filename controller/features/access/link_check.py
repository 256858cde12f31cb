"""Predicts whether a node's or child controller's connection would be accepted.

Diagnostics use this check because opening a second connection would disrupt the existing session.
"""

from controller.fleet.state_view import find_node_placement
from controller.nodelink.agent_keys import pinned_key
from controller.nodelink.handshake import ConnectionRejected, locate_served_node
from controller.replica.children import is_child_controller
from controller.replica.replica import Replica
from souverix.trust.identity import Identity, Kind
from souverix.v1 import access_pb2


def check_link(replica: Replica, caller: Identity) -> access_pb2.LinkCheck | None:
    """Checks whether a connection from `caller` would be accepted. Returns None if the caller is a user."""
    if caller.kind is Kind.CONTROLLER:
        return access_pb2.LinkCheck(rejection=_get_child_rejection_reason(replica, caller))
    if caller.kind in (Kind.NODE, Kind.RELAY):
        return _check_node(replica, caller)
    return None


def _get_child_rejection_reason(replica: Replica, caller: Identity) -> str:
    config, state = replica.config, replica.state
    if not is_child_controller(config, state, caller.name, caller.domain):
        return f"{caller.principal} in domain {caller.domain} is not a child of {config.controller.id}"
    return ""


def _check_node(replica: Replica, caller: Identity) -> access_pb2.LinkCheck:
    """Predicts whether the controller would accept a connection from a node or relay."""
    config, state, node = replica.config, replica.state, caller.name
    # Do not reveal details of nodes outside the certificate's domain.
    recorded_placement = find_node_placement(state, f"nodes/{node}")
    domain = recorded_placement.domain if recorded_placement else config.controller.domain
    if domain != caller.domain and not state.authority.is_within(domain, caller.domain):
        return access_pb2.LinkCheck(
            rejection=f"this controller does not accept a certificate from domain {caller.domain} for "
            f"node {node}; connect to that domain's controller, or enroll the node with this "
            "controller"
        )
    try:
        placement = locate_served_node(state, config.controller.id, node)
    except ConnectionRejected as rejection:
        return access_pb2.LinkCheck(rejection=str(rejection))
    if placement is not None:
        return access_pb2.LinkCheck(agent_key=pinned_key(state, placement.domain, node))
    if config.agents.enrollment == "open":
        return access_pb2.LinkCheck()
    return access_pb2.LinkCheck(
        rejection=f"node {node} is not registered; create it with 'souverixctl create node {node}'"
    )
