"""Finds the nodes that have known vulnerabilities, and the releases that fix them."""

from controller.features.advisories.feeds.distribution import FeedDistributor
from controller.features.advisories.feeds.installation import install as install_feeds
from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.fixes.item_records import ItemRecords
from controller.features.advisories.fixes.items import VulnerabilityItems
from controller.features.advisories.fixes.releases import ReleaseReviewer
from controller.features.advisories.matching.api import install as install_matching
from controller.features.advisories.matching.live import LiveMatches
from controller.features.advisories.matching.vex_matches import VexMatcher
from controller.features.advisories.vex.api import install as install_vex
from controller.features.advisories.vex.live import LiveSuppressions
from controller.fleet.attention.signals import VulnerabilitySignal
from controller.rpc.host import Host


def install(host: Host) -> None:
    """Installs advisory feeds, suppressions, SBOM matching and fix suggestions. Requires the `supply` feature."""
    feeds = install_feeds(host)
    suppressions = LiveSuppressions(host.replica.state)
    matches = install_matching(host, feeds, suppressions)
    vex_matcher = VexMatcher(host.replica.state, matches, suppressions)
    install_vex(host, feeds, suppressions, vex_matcher.fill_matches)
    _install_fixes(host)


def _install_fixes(host: Host) -> None:
    """Installs release reviews and vulnerability attention items. Feeds and matching must be installed first."""
    replica, matches = host.replica, host.get(LiveMatches)
    reviewer = ReleaseReviewer(replica.state, matches, host.get(FeedDistributor))
    replica.set_release_review(reviewer)
    records = ItemRecords(replica)
    host.run_on_leader(records)
    items = VulnerabilityItems(replica, host.get(LiveFeeds), matches, records, reviewer.findings, host.signals.notify)
    host.run_always(items)
    host.signals.provide(VulnerabilitySignal, items.signals)
