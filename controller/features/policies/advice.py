"""Whether it is safe to bring a policy to more nodes."""

from __future__ import annotations

from collections.abc import Collection

from souverix.v1 import advice_pb2, policy_pb2


def advise(
    counts: policy_pb2.ExplainPolicyResponse, unknown: Collection[str]
) -> tuple[advice_pb2.Advice, list[str]]:
    """Returns the answer and its reasons. `counts` has the numbers of nodes, and `unknown` says why the present
    state of some domains below is not known.
    """
    if counts.failed_count:
        return advice_pb2.ADVICE_UNSAFE, [
            f"{counts.failed_count} of {counts.node_count} nodes that should follow it are not healthy"
        ]
    if unknown:
        return advice_pb2.ADVICE_UNKNOWN, list(unknown)
    if not counts.node_count:
        return advice_pb2.ADVICE_WAIT, [
            "no node follows it: others override it, or no node matches"
        ]
    missing = counts.node_count - counts.following_count
    if missing:
        return advice_pb2.ADVICE_WAIT, [
            f"{missing} of {counts.node_count} nodes do not report what it declares"
        ]
    return advice_pb2.ADVICE_SAFE, [f"{counts.node_count} nodes follow it, and are healthy"]
