"""What a replica has of a feed, and how two such states merge. The imports are a version vector. No I/O."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Final

from souverix.internal.v1.feeds_pb2 import FeedState, WholeArchive
from souverix.v1.advisory_feed_pb2 import Feed

#: Share of the last archive's records that a whole one has. Publishers withdraw records, and seldom delete them.
WHOLE_SHARE: Final = 0.9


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
    """Notes an archive. Of two, the newer one counts, unless the older one shows that it is not whole."""
    both = (state.archive, archive)
    older, newer = sorted(both, key=lambda a: (a.content_ms, a.advisory_count, -a.unreadable_count))
    chosen = newer if newer.peak_count >= WHOLE_SHARE * older.advisory_count else older
    releases = {r for each in both if each.content_ms == chosen.content_ms for r in each.releases}
    peak_count = max(older.peak_count, newer.peak_count)
    state.archive.CopyFrom(chosen)
    state.archive.releases[:], state.archive.peak_count = sorted(releases), peak_count


def stamp_of(states: Iterable[FeedState]) -> bytes:
    """Returns a hash of the imports of some feeds. It is empty for none."""
    parts = [(each.ecosystem, each.advisory_count, sorted(each.imports.items())) for each in states]
    return hashlib.sha256(json.dumps(sorted(parts)).encode()).digest()[:16] if parts else b""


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
