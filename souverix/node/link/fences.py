"""Compares leader fences, so that a node can reject frames from a former leader."""

from __future__ import annotations

from souverix.agent.v1 import nodelink_pb2


def is_stale_fence(offered_fence: nodelink_pb2.Fence, highest_fence: nodelink_pb2.Fence) -> bool:
    """Returns whether the `offered_fence` fencing token is lower than the highest token seen, and must be rejected.

    Tokens are ordered first by placement epoch, which increases when the node moves to another controller. Only one
    controller manages a node within an epoch, so a token from a different controller in the same epoch is always stale.
    """
    if offered_fence.placement_epoch != highest_fence.placement_epoch:
        return offered_fence.placement_epoch < highest_fence.placement_epoch
    offered_term = (offered_fence.incarnation, offered_fence.fencing_token)
    return offered_fence.controller != highest_fence.controller or offered_term < (
        highest_fence.incarnation,
        highest_fence.fencing_token,
    )


def format_fence(fence: nodelink_pb2.Fence) -> str:
    """Formats a fence for logging, as placement epoch/controller/log incarnation/fencing token."""
    return f"{fence.placement_epoch}/{fence.controller}/{fence.incarnation}/{fence.fencing_token}"
