"""Orders the fences of leaders, so that a node refuses the frames of a former one."""

from __future__ import annotations

from souverix.agent.v1 import nodelink_pb2


def is_lower(offered: nodelink_pb2.Fence, highest: nodelink_pb2.Fence) -> bool:
    """Whether `offered` is lower than the highest fence met. A node refuses the frames of a former leader by it.

    The placement decides first. Within one placement only one controller may speak. So the fence of another controller
    is lower, whatever its numbers: the tokens of two controllers come from two etcds and cannot be compared.
    """
    if offered.placement_epoch != highest.placement_epoch:
        return offered.placement_epoch < highest.placement_epoch
    offered_term = (offered.incarnation, offered.fencing_token)
    return offered.controller != highest.controller or offered_term < (
        highest.incarnation,
        highest.fencing_token,
    )


def fence_text(fence: nodelink_pb2.Fence) -> str:
    """The fence for log lines: placement, controller, incarnation of its log, token of its lease."""
    return f"{fence.placement_epoch}/{fence.controller}/{fence.incarnation}/{fence.fencing_token}"
