"""Connects the findings with writes, plans and the attention queue."""

from __future__ import annotations

from controller.features.advisories.feeds.distribution import Distribution
from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.fixes.items import VulnerabilityItems
from controller.features.advisories.fixes.releases import Reviewer
from controller.features.advisories.matching.live import LiveMatches
from controller.fleet.attention.signals import VulnerabilitySignal
from controller.rpc.host import Host


def install(host: Host) -> None:
    """Reviews releases, and finds attention items. Feeds and matching must be installed."""
    replica, matches = host.replica, host.get(LiveMatches)
    reviewer = Reviewer(replica.state, matches, host.get(Distribution))
    replica.review_releases_with(reviewer)
    items = VulnerabilityItems(replica, host.get(LiveFeeds), matches, reviewer.findings)
    host.run_always(items)
    host.signals.provide(VulnerabilitySignal, items.signals)
