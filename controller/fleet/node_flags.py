"""Flags of a node in one number. They stay in memory when the node itself does not. So a pass over all nodes loads only
the nodes that it needs.
"""

from __future__ import annotations

from controller.fleet.lifecycle.evidence import is_stable
from federation.events.aspects import (
    ACTUAL_STATE,
    EXISTENCE,
    INVENTORY,
    LIFECYCLE,
    LINK_STATE,
    PLACEMENT,
)
from federation.state.state import FederationState
from federation.state.table import Aspects
from souverix.v1 import lifecycle_pb2, node_pb2

#: The node exists in this domain and lives there.
LIVES_HERE = 1

#: The node's maintenance, or another lifecycle state of it, expires.
EXPIRES = 2

#: The node's inventory refers to blobs.
HAS_BLOBS = 4

#: A link state is recorded for the node.
HAS_LINK = 8


#: Evidence may change the node's lifecycle stage.
MAY_MOVE = 16


def flags_of(domain: str, aspects: Aspects) -> int:
    """Returns the flags of a subject. None of its aspects may have concurrent values."""
    flags = 0
    placement, existence = aspects.get(PLACEMENT), aspects.get(EXISTENCE)
    if (
        placement
        and existence
        and placement[0].body_as(PLACEMENT).domain == domain
        and existence[0].body_as(EXISTENCE).exists
    ):
        flags |= LIVES_HERE
    lifecycle, inventory = aspects.get(LIFECYCLE), aspects.get(INVENTORY)
    recorded = lifecycle[0].body_as(LIFECYCLE) if lifecycle else lifecycle_pb2.LifecycleState()
    if recorded.HasField("expire_time"):
        flags |= EXPIRES
    report = aspects.get(ACTUAL_STATE)
    # An invalid health counts like none, so the report need not be checked.
    if not is_stable(recorded, report[0].unchecked_body() if report else node_pb2.ActualState()):
        flags |= MAY_MOVE
    if inventory and inventory[0].body_as(INVENTORY).blobs:
        flags |= HAS_BLOBS
    if LINK_STATE in aspects:
        flags |= HAS_LINK
    return flags


def may_be(state: FederationState, domain: str, subject: str, mask: int) -> bool:
    """Tells whether a subject may have one of the flags in `mask`. Always true for a subject in memory, which has no
    stored flags.
    """
    flags = state.table.mark(domain, subject)
    return flags is None or bool(flags & mask)
