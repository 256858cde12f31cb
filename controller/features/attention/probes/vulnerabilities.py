"""Attention items for fixable vulnerabilities, which the `advisories` feature detects."""

from controller.features.attention.conditions import AttentionKind, Condition
from controller.fleet.attention.signals import VulnerabilityItem
from souverix.v1 import attention_pb2

VULNERABILITY = AttentionKind(
    attention_pb2.ATTENTION_KIND_VULNERABILITY,
    weight=10,
    title="{domain} has {id}",
    group_title="",
    has_start_time=False,
    from_log=False,
)


def build_vulnerability_condition(item: VulnerabilityItem, now_ms: int) -> Condition:
    """Converts a vulnerability finding to a condition."""
    return Condition(VULNERABILITY, since_ms=now_ms, **item._asdict())
