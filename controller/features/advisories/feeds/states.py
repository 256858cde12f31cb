"""What a replica has of a feed, and how two such states merge. The imports are a version vector. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from souverix.internal.v1.feeds_pb2 import FeedState, WholeArchive
from souverix.v1.advisory_feed_pb2 import Feed


def covers(held: Mapping[str, int], imports: Mapping[str, int]) -> bool:
    """Tells whether all of some imports are among those that are held."""
    return all(held.get(origin, 0) >= number for origin, number in imports.items())


def merge(state: FeedState, other: FeedState) -> None:
    """Adds the imports of another state. The caller has stored their advisories."""
    for origin, number in other.imports.items():
        state.imports[origin] = max(number, state.imports[origin])
    if other.HasField("archive"):
        merge_archive(state, other.archive)


def merge_archive(state: FeedState, archive: WholeArchive) -> None:
    """Notes a whole archive, unless a newer one is known. The order of the calls does not matter."""
    both = (state.archive, archive)
    newest = max(both, key=lambda a: (a.content_ms, a.advisory_count, -a.unreadable_count))
    releases = {r for each in both if each.content_ms == newest.content_ms for r in each.releases}
    state.archive.CopyFrom(newest)
    state.archive.releases[:] = sorted(releases)


def feed_of(state: FeedState) -> Feed:
    """Returns a feed as callers see it, without `old`."""
    feed = Feed(
        ecosystem=state.ecosystem,
        advisory_count=state.advisory_count,
        unreadable_count=state.archive.unreadable_count,
        releases=state.archive.releases,
    )
    if state.HasField("archive"):
        feed.content_time.FromMilliseconds(state.archive.content_ms)
    return feed
