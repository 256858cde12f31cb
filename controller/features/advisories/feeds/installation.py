"""Installs the feeds on a replica."""

from __future__ import annotations

from controller.features.advisories.feeds.api import FeedMethods
from controller.features.advisories.feeds.live import LiveFeeds
from controller.rpc.host import Host
from souverix.v1 import advisory_feed_pb2


def install(host: Host) -> LiveFeeds:
    """Serves the feeds."""
    feeds = LiveFeeds(host.config.controller.data_dir, host.config.advisories.max_age_days)

    async def loaded() -> None:
        await feeds.loaded.wait()

    host.run_always(feeds)
    host.before_serving(loaded)
    host.serve(advisory_feed_pb2, FeedMethods(host.replica, feeds))
    return feeds
