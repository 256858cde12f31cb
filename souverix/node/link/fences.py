"""Compares leader fences, so that a node can reject frames from a former leader."""

from __future__ import annotations

from souverix.agent.v1 import nodelink_pb2


def is_stale_fence(offered: nodelink_pb2.Fence, highest: nodelink_pb2.Fence) -> bool:
    """Returns whether the `offered` fencing token is lower than the highest token seen, and must be rejected.

    Tokens are ordered first by placement epoch, which increases when the node moves to another controller. Only one
    controller manages a node within an epoch, so a token from a different controller in the same epoch is always stale.
    """
    if offered.placement_epoch != highest.placement_epoch:
        return offered.placement_epoch < highest.placement_epoch
    offered_term = (offered.incarnation, offered.fencing_token)
    return offered.controller != highest.controller or offered_term < (
        highest.incarnation,
        highest.fencing_token,
    )


def format_fence(fence: nodelink_pb2.Fence) -> str:
    """Formats a fence for logging, as placement epoch/controller/log incarnation/fencing token."""
    return f"{fence.placement_epoch}/{fence.controller}/{fence.incarnation}/{fence.fencing_token}"
