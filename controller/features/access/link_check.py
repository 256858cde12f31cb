"""Tells a machine whether its link would be accepted, without a link: a second one would disturb the first."""

from __future__ import annotations

from controller.fleet.facts import find_node_home
from controller.nodelink.agent_keys import pinned_key
from controller.nodelink.handshake import ConnectionRejected, find_home
from controller.replica.children import child_controllers
from controller.replica.replica import Replica
from souverix.trust.identity import Identity, Kind
from souverix.v1 import access_pb2


def check_link(replica: Replica, caller: Identity) -> access_pb2.LinkCheck | None:
    """Returns what the log says about a link of the certificate's owner. None: it is a person."""
    if caller.kind is Kind.CONTROLLER:
        return access_pb2.LinkCheck(rejection=_why_no_child(replica, caller))
    if caller.kind in (Kind.NODE, Kind.RELAY):
        return _check_node(replica, caller)
    return None


def _why_no_child(replica: Replica, caller: Identity) -> str:
    config, state = replica.config, replica.state
    if child_controllers(config, state).get(caller.name) != caller.domain:
        return (
            f"{caller.principal} of domain {caller.domain} is not a child of {config.controller.id}"
        )
    return ""


def _check_node(replica: Replica, caller: Identity) -> access_pb2.LinkCheck:
    config, state, node = replica.config, replica.state, caller.name
    # What lives outside the certificate's domain is not told.
    known = find_node_home(state, f"nodes/{node}")
    domain = known.domain if known else config.controller.domain
    if domain != caller.domain and not state.authority.is_within(domain, caller.domain):
        return access_pb2.LinkCheck(
            rejection=f"a certificate of domain {caller.domain} is not accepted for {node} here; dial that domain's "
            "controller, or enroll the machine here"
        )
    try:
        home = find_home(state, config.controller.id, node)
    except ConnectionRejected as refusal:
        return access_pb2.LinkCheck(rejection=str(refusal))
    if home is not None:
        return access_pb2.LinkCheck(agent_key=pinned_key(state, home.domain, node))
    if config.agents.enrollment == "open":
        return access_pb2.LinkCheck()
    return access_pb2.LinkCheck(
        rejection=f"{node} is not known here; create it with 'souverixctl create node {node}'"
    )
