"""Advises whether it is safe to apply a policy to more nodes."""

from __future__ import annotations

from collections.abc import Collection

from souverix.v1 import advice_pb2, policy_pb2


def advise(
    counts: policy_pb2.ExplainPolicyResponse, stale_reasons: Collection[str]
) -> tuple[advice_pb2.Advice, list[str]]:
    """Returns the advice for a policy, and the reasons for it.

    Args:
        counts: The numbers of selected, in-spec and failed nodes.
        stale_reasons: Why the current state of some downstream domains is unknown.
    """
    if counts.failed_count:
        return advice_pb2.ADVICE_UNSAFE, [
            f"{counts.failed_count} of {counts.node_count} selected nodes are unhealthy"
        ]
    if stale_reasons:
        return advice_pb2.ADVICE_UNKNOWN, list(stale_reasons)
    if not counts.node_count:
        return advice_pb2.ADVICE_WAIT, [
            "the policy applies to no nodes: it matches none, or other policies override it"
        ]
    out_of_spec_count = counts.node_count - counts.following_count
    if out_of_spec_count:
        return advice_pb2.ADVICE_WAIT, [
            f"{out_of_spec_count} of {counts.node_count} nodes have not reported the desired state"
        ]
    return advice_pb2.ADVICE_SAFE, [
        f"{counts.node_count} nodes are in the desired state and healthy"
    ]
