"""Enforces domain data policies (`DomainSpec.restricted_data`) on API callers."""

from controller.auth.caller import Caller
from controller.errors.exceptions import DataRestricted
from controller.replica.replica import Replica
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.state.state import FederationState
from souverix.formatting import enum_name
from souverix.v1 import data_policy_pb2, node_pb2


def check_reader(replica: Replica, caller: Caller, kind: data_policy_pb2.DataKind) -> None:
    """Raises `DataRestricted` if a data policy forbids the caller's domain from reading data of this `kind`.

    Unauthenticated callers are allowed, because they can only connect over loopback.
    """
    own_domain, issuer = replica.config.controller.domain, caller.issued_by
    restricted_by = restricting_domain(replica.state, kind, own_domain, issuer) if issuer else ""
    if restricted_by:
        label = enum_name(data_policy_pb2.DataKind.DESCRIPTOR, kind).lower()
        raise DataRestricted(
            f"{label} are restricted to domain {restricted_by} by a data policy, but "
            f"{caller.principal} belongs to domain {issuer}; use a certificate or token from "
            f"{restricted_by}",
            principal=caller.principal,
            domain=restricted_by,
        )


def redact_restricted_data(state: FederationState, node: node_pb2.Node, caller: Caller) -> None:
    """Removes a node's observations from the response to a forwarded write if a data policy requires it."""
    for controller in caller.via:
        reader_domain = state.authority.find_domain_served_by(controller) or ""
        restricted_by = restricting_domain(state, OBSERVATIONS, node.domain, reader_domain)
        if restricted_by:
            for field in ("inventory", "observations", "supply_chain"):
                node.ClearField(field)
            node.restricted_data.add(kind=OBSERVATIONS, domain=restricted_by)
            return
