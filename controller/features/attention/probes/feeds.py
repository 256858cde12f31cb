"""Detects stale or lost advisory feeds and failing feed sources."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import FeedSourceSignal, StaleFeedSignal
from souverix.v1 import attention_pb2

FEED_STALE = AttentionKind(
    attention_pb2.ATTENTION_KIND_FEED_STALE,
    weight=10,
    title="{id} has stale advisory feeds",
    group_title="{count} controllers in {domain} have stale advisory feeds",
    group_next_step="get feeds",
    has_start_time=False,
    from_log=False,
)

FEED_UPDATE_FAILED = AttentionKind(
    attention_pb2.ATTENTION_KIND_FEED_UPDATE_FAILED,
    weight=10,
    title="{id} cannot update its advisories",
    group_title="{count} controllers cannot update their advisories in {domain}",
    group_next_step="get feeds",
    has_start_time=False,
    from_log=False,
)


def _describe_feed(feed: StaleFeedSignal) -> str:
    if feed.is_lost:
        return f"the {feed.ecosystem} feed was lost, for example in a restore"
    if feed.day:
        return f"{feed.ecosystem} has no data after {feed.day}"
    return f"{feed.ecosystem} has only individually imported advisories"


@probe()
def probe_feeds(context: ProbeContext) -> Iterator[Condition]:
    """Yields one condition for all stale feeds and one for all failing sources, as they usually share a cause."""

    def condition(kind: AttentionKind, severity: Severity, message: str) -> Condition:
        subject, next_step = f"controllers/{context.controller}", "souverixctl get feeds"
        return Condition(kind, context.domain, subject, severity, context.now_ms, message, next_step)

    if stale_feeds := [feed for feed in context.signals.read(StaleFeedSignal) if feed.day or feed.is_needed]:
        feed_list = ", ".join(map(_describe_feed, stale_feeds))
        severity = Severity.MEDIUM if any(feed.is_needed for feed in stale_feeds) else Severity.LOW
        message = (
            f"new vulnerabilities may go undetected ({feed_list}); import a recent advisory archive on this "
            "controller or upstream"
        )
        yield condition(FEED_STALE, severity, message)
    if failed_sources := sorted(context.signals.read(FeedSourceSignal)):
        message = "; ".join(f"{source}: {problem}" for source, problem in failed_sources)
        yield condition(FEED_UPDATE_FAILED, Severity.MEDIUM, message)
