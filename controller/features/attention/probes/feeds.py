"""Feeds of advisories that are old, and sources that fail."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import FeedSourceSignal, StaleFeedSignal
from souverix.v1 import attention_pb2

FEED_STALE = AttentionKind(
    attention_pb2.ATTENTION_KIND_FEED_STALE,
    weight=10,
    title="{id} has old advisories",
    group="{count} controllers have old advisories in {domain}",
    group_step="get feeds",
    dated=False,
    from_log=False,
)

FEED_UPDATE_FAILED = AttentionKind(
    attention_pb2.ATTENTION_KIND_FEED_UPDATE_FAILED,
    weight=10,
    title="{id} cannot update its advisories",
    group="{count} controllers cannot update their advisories in {domain}",
    group_step="get feeds",
    dated=False,
    from_log=False,
)


@probe()
def probe_feeds(context: ProbeContext) -> Iterator[Condition]:
    """Yields one item for all old feeds, and one for all sources that fail: they mostly have one cause."""

    def condition(kind: AttentionKind, severity: Severity, message: str) -> Condition:
        subject, step = f"controllers/{context.controller}", "souverixctl get feeds"
        return Condition(kind, context.domain, subject, severity, context.now_ms, message, step)

    if old := [
        each for each in context.signals.read(StaleFeedSignal) if each.day or each.is_needed
    ]:
        named = ", ".join(
            f"{ecosystem} ends on {day}" if day else f"{ecosystem} has single records only"
            for ecosystem, day, _ in old
        )
        severity = Severity.MEDIUM if any(each.is_needed for each in old) else Severity.LOW
        message = f"new vulnerabilities are not found ({named}): import a new archive here or above"
        yield condition(FEED_STALE, severity, message)
    if failed := sorted(context.signals.read(FeedSourceSignal)):
        message = "; ".join(f"{source}: {problem}" for source, problem in failed)
        yield condition(FEED_UPDATE_FAILED, Severity.MEDIUM, message)
