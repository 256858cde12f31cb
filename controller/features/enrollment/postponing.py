"""Postpones enrollments while the controller lacks the authority for them. Machines retry on these errors."""

from __future__ import annotations

import grpc

from controller.errors.exceptions import ServiceError
from controller.replica.node_rules import OPERATE
from controller.replica.replica import Replica
from controller.sync.autonomy import is_autonomy_restricted


def check_authority_known(replica: Replica) -> None:
    """Raises `ServiceError` until the controller has synced with its parent for the first time."""
    if not replica.state.authority.term_of(replica.config.controller.domain):
        raise _postponed("this controller waits for its first contact with the parent")


def check_can_create_nodes(replica: Replica) -> None:
    """Raises `ServiceError` if the controller needs its parent to create a node, and cannot reach it."""
    check_authority_known(replica)
    if is_autonomy_restricted(replica, OPERATE):
        raise _postponed(
            "this controller cannot reach its parent, and has no autonomy (can_operate_isolated) to create nodes"
        )


def _postponed(cause: str) -> ServiceError:
    return ServiceError(
        grpc.StatusCode.UNAVAILABLE,
        "ENROLLMENT_POSTPONED",
        f"{cause}; nodes enroll when the link is up",
    )
