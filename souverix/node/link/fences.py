"""Compares leader fences, so that a node can reject frames from a former leader."""

from __future__ import annotations

from souverix.agent.v1 import nodelink_pb2


def is_stale_fence(offered: nodelink_pb2.Fence, highest: nodelink_pb2.Fence) -> bool:
    """Returns whether the `offered` fence is lower than the highest fence seen, and its frame must be rejected.

    Fences are ordered by placement epoch first. Only one controller manages a node within an epoch, so another
    controller's fence in the same epoch is always stale. Its fencing token comes from a different etcd cluster and
    cannot be compared.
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
