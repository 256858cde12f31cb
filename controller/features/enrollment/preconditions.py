"""Postpones enrollments, with a retryable error, while the controller does not have the authority to perform them."""

import grpc

from controller.errors.exceptions import ServiceError
from controller.replica.node_rules import OPERATE
from controller.replica.replica import Replica
from controller.sync.autonomy import is_autonomy_restricted


def check_authority_known(replica: Replica) -> None:
    """Raises `ServiceError` until the controller has synced with its parent for the first time."""
    tree, domain = replica.state.authority, replica.config.controller.domain
    if not (tree.get_term(domain) and tree.has_controller(domain)):
        raise _postponed_error("this controller has not synced with its parent yet")


def check_can_create_nodes(replica: Replica) -> None:
    """Raises `ServiceError` if the controller needs its parent to create a node, and cannot reach it."""
    check_authority_known(replica)
    if is_autonomy_restricted(replica, OPERATE):
        raise _postponed_error(
            "this controller cannot reach its parent, and is not allowed to create nodes while "
            "disconnected (can_operate_isolated)"
        )


def _postponed_error(cause: str) -> ServiceError:
    return ServiceError(
        grpc.StatusCode.UNAVAILABLE, "ENROLLMENT_POSTPONED", f"{cause}; enrollment will resume when the link is up"
    )
