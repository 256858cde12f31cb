"""Releases that nodes have refused by their pinned signers."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import (
    CheckedNode,
    node_check,
)
from controller.fleet.attention.rules import Severity
from controller.fleet.facts import optional_ms
from controller.fleet.lifecycle.stages import Stage
from souverix.v1 import attention_pb2

RELEASE_REFUSED = AttentionKind(
    attention_pb2.ATTENTION_KIND_RELEASE_REFUSED,
    weight=20,
    group="{count} nodes of {domain} have refused a release",
)


@node_check(
    # Also in maintenance and without drift: the controller that sent the release decides both.
    stages=frozenset(Stage) - {Stage.RETIRED},
    candidates=lambda fleet: fleet.column("release_refused"),
)
def check_refused_release(node: CheckedNode) -> Iterator[Condition]:
    """Names the newest refusal of the node."""
    refusals = [
        (
            optional_ms(each.verification.refused, "refuse_time") or 0,
            each.name,
            each.verification.refused,
        )
        for each in node.report.components
        if each.verification.HasField("refused")
    ]
    if refusals:
        refuse_ms, component, refused = max(refusals, key=lambda each: each[0])
        message = (
            f"was told to install {component} {refused.version}, and refused: {refused.reason}"
        )
        # The node's clock may be wrong, so this is limited to the time when the report took effect.
        report_ms = node.report_ms or 0
        since_ms = min(report_ms, refuse_ms or report_ms)
        yield node.condition(RELEASE_REFUSED, since_ms, message, severity=Severity.HIGH)
