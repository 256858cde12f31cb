"""Compares leader fences, so that a node can reject frames from a former leader."""

from souverix.agent.v1 import nodelink_pb2


def is_stale_fence(offered_fence: nodelink_pb2.Fence, highest_fence: nodelink_pb2.Fence) -> bool:
    """Returns whether the `offered_fence` fencing token is lower than the highest token seen, and must be rejected.

    A higher placement epoch always wins, and another controller needs one. Otherwise, the leaders of one controller are
    ordered by incarnation and fencing token. Its latest leader may lower the epoch, because a restore can undo a move.
    """
    if offered_fence.placement_epoch > highest_fence.placement_epoch:
        return False
    offered_term = (offered_fence.incarnation, offered_fence.fencing_token)
    return offered_fence.controller != highest_fence.controller or offered_term < (
        highest_fence.incarnation,
        highest_fence.fencing_token,
    )


def is_same_fence(first: nodelink_pb2.Fence, second: nodelink_pb2.Fence) -> bool:
    """Returns whether two fences are equal apart from the signature, which only a challenge carries."""
    return format_fence(first) == format_fence(second)


def format_fence(fence: nodelink_pb2.Fence) -> str:
    """Formats a fence for logging, as placement epoch/controller/log incarnation/fencing token."""
    return f"{fence.placement_epoch}/{fence.controller}/{fence.incarnation}/{fence.fencing_token}"
