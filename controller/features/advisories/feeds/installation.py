"""Installs the feeds on a replica."""

from collections.abc import Iterator

from controller.features.advisories.feeds.api import FeedMethods
from controller.features.advisories.feeds.distribution import FeedDistributor
from controller.features.advisories.feeds.ecosystem_tracker import EcosystemTracker
from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.feeds.pack_service import FeedPackService
from controller.features.supply.sboms.index import LiveSboms
from controller.fleet.attention.signals import FeedSourceSignal, StaleFeedSignal
from controller.rpc.host import Host
from controller.scheduling.steady_clock import wall_clock_ms
from controller.telemetry import catalogue
from souverix.internal.v1 import feeds_pb2
from souverix.v1 import advisory_feed_pb2


def install(host: Host) -> LiveFeeds:
    """Sets up feed import, distribution and staleness monitoring. Raises `ConfigError`."""
    settings = host.config.advisories
    feeds = LiveFeeds(host.config.controller.data_dir, settings.max_age_days)
    pack_service = FeedPackService(host, feeds)
    distributor = FeedDistributor(host, feeds, pack_service, EcosystemTracker(host.replica, host.get(LiveSboms)))
    host.links.feeds.bundled = distributor

    async def wait_until_loaded() -> None:
        await feeds.loaded.wait()

    def stale_feeds() -> Iterator[StaleFeedSignal]:
        lost_ecosystems = distributor.lost_ecosystems if feeds.loaded.is_set() else set()
        for ecosystem in sorted(lost_ecosystems):
            yield StaleFeedSignal(ecosystem, "", ecosystem in distributor.needed_ecosystems, is_lost=True)
        for feed in feeds.list_feeds():
            if feed.stale and feed.ecosystem not in lost_ecosystems:
                content_date = feed.content_time.ToJsonString()[:10] if feed.HasField("content_time") else ""
                yield StaleFeedSignal(feed.ecosystem, content_date, feed.ecosystem in distributor.needed_ecosystems)

    def age_gauges() -> Iterator[catalogue.GaugeValue]:
        for ecosystem, state in feeds.states.items():
            if state.HasField("archive"):
                age_s = max(0, wall_clock_ms() - state.archive.content_ms) / 1000
                yield catalogue.FEED_AGE, age_s, ecosystem

    host.run_always(feeds)
    host.run_always(distributor)
    host.before_serving(wait_until_loaded)
    host.serve(advisory_feed_pb2, FeedMethods(host.replica, feeds, distributor.wait_for_replicas))
    host.serve(feeds_pb2, pack_service, machines_only=True)
    host.signals.provide(StaleFeedSignal, stale_feeds)
    host.signals.provide(FeedSourceSignal, lambda: map(FeedSourceSignal._make, feeds.problems.items()))
    host.add_gauges(age_gauges)
    for source in settings.sources:
        # Imported lazily, because httpx is slow to load.
        from controller.features.advisories.feeds.sources import ScheduledSource

        host.run_on_leader(ScheduledSource(source, feeds), needs_signing_key=False)
    return feeds
