"""Compares and merges feed states. Performs no I/O.

`FeedState.imports` is a version vector that maps each origin (a store where files were imported) to its latest import
number. Invariant: a store has every advisory from the imports in its vector, or a newer version of that advisory.

For example, a child at {a: 5} gets a pack from a parent at {a: 7, b: 2}. The pack contains origin a's imports after 5
and all of origin b's imports. The child stores the advisories and advances to {a: 7, b: 2}. A child at {a: 3} would
store the same advisories but keep its vector, because it would still be missing imports 4 and 5.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Final

from souverix.internal.v1.feeds_pb2 import FeedState, WholeArchive
from souverix.v1.advisory_feed_pb2 import Feed

#: An archive is considered complete if it has at least this fraction of the previous archive's record count. Publishers
#: mark records as withdrawn, and rarely delete them.
MIN_COMPLETE_FRACTION: Final = 0.9


def covers(stored_imports: Mapping[str, int], imports: Mapping[str, int]) -> bool:
    """Returns whether the version vector `stored_imports` includes all of `imports`."""
    return all(stored_imports.get(origin, 0) >= number for origin, number in imports.items())


def merge(state: FeedState, other: FeedState) -> None:
    """Merges `other` into `state`. The caller must already have stored the corresponding advisories."""
    for origin, import_number in other.imports.items():
        state.imports[origin] = max(import_number, state.imports[origin])
    if other.HasField("archive"):
        merge_archive(state, other.archive)


def merge_archive(state: FeedState, archive: WholeArchive) -> None:
    """Records an archive in `state`. The newer archive wins, unless it is too small to be complete."""
    candidates = (state.archive, archive)
    older_archive, newer_archive = sorted(candidates, key=_rank_archive)
    chosen_archive = (
        newer_archive
        if newer_archive.peak_count >= MIN_COMPLETE_FRACTION * older_archive.advisory_count
        else older_archive
    )
    contemporaries = [candidate for candidate in candidates if candidate.content_ms == chosen_archive.content_ms]
    releases = {release for candidate in contemporaries for release in candidate.releases}
    last_published_ms = dict(sorted(entry for other in contemporaries for entry in other.last_published_ms.items()))
    peak_count = max(older_archive.peak_count, newer_archive.peak_count)
    state.archive.CopyFrom(chosen_archive)
    state.archive.releases[:], state.archive.peak_count = sorted(releases), peak_count
    state.archive.last_published_ms.update(last_published_ms)


def _rank_archive(archive: WholeArchive) -> tuple[int, ...]:
    """Returns a sort key. Of two imports of the same archive, the one by the more capable controller sorts last."""
    is_detailed = bool(archive.last_published_ms or archive.newer_schema_count)
    return (
        archive.content_ms,
        archive.advisory_count,
        -archive.unreadable_count,
        is_detailed,
        -archive.newer_schema_count,
    )


def compute_feed_digest(states: Iterable[FeedState]) -> bytes:
    """Returns a hash that changes whenever the feeds change, or empty bytes if there are no feeds."""
    parts = [(state.ecosystem, state.advisory_count, sorted(state.imports.items())) for state in states]
    return hashlib.sha256(json.dumps(sorted(parts)).encode()).digest()[:16] if parts else b""


def feed_message(state: FeedState) -> Feed:
    """Converts a feed state to its API message, leaving `stale` unset."""
    feed = Feed(
        ecosystem=state.ecosystem,
        advisory_count=state.advisory_count,
        unreadable_count=state.archive.unreadable_count,
        releases=state.archive.releases,
        newer_schema_count=state.archive.newer_schema_count,
    )
    for release, published_ms in state.archive.last_published_ms.items():
        feed.last_publish_times[release].FromMilliseconds(published_ms)
    if state.HasField("archive"):
        feed.content_time.FromMilliseconds(state.archive.content_ms)
    return feed
