"""Vulnerabilities that can be fixed. The feature `advisories` finds them."""

from __future__ import annotations

from controller.features.attention.conditions import AttentionKind, Condition
from controller.fleet.attention.signals import VulnerabilityItem
from souverix.v1 import attention_pb2

VULNERABILITY = AttentionKind(
    attention_pb2.ATTENTION_KIND_VULNERABILITY,
    weight=10,
    title="{domain} has {id}",
    group="",
    dated=False,
    from_log=False,
)


def condition_of(item: VulnerabilityItem, now_ms: int) -> Condition:
    """Returns the condition of an item."""
    return Condition(VULNERABILITY, since_ms=now_ms, **item._asdict())
