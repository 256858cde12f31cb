"""Says for which documents "no finding" does not mean "not affected", and why."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence, Set
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.features.advisories.matching.matches import Matches, Origin
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS
from controller.features.advisories.osv.evaluation import Doubt
from controller.features.supply.sboms.distributions import is_release
from controller.features.supply.sboms.purls import DISTRIBUTION_TYPES
from controller.features.supply.sboms.sbom import EVERY_KIND
from souverix.formatting import counted
from souverix.v1 import advisory_feed_pb2, artifact_pb2
from souverix.v1.artifact_pb2 import EXPOSURE_UNKNOWN_NO_FEED, EXPOSURE_UNKNOWN_NOT_COVERED

_Documents = npt.NDArray[np.bool_]


class Gap(NamedTuple):
    """The fields of a `CoverageGap`, without its nodes."""

    exposure: artifact_pb2.Exposure
    reason: str
    ecosystem: str = ""


NO_FEEDS: Final = Gap(EXPOSURE_UNKNOWN_NO_FEED, "this controller has no feed")
_INCOMPLETE: Final = Gap(EXPOSURE_UNKNOWN_NOT_COVERED, "the SBOM does not list all packages")


def general_gaps(
    matches: Matches, feeds: Sequence[advisory_feed_pb2.Feed]
) -> Iterator[tuple[Gap, _Documents]]:
    """Yields why documents may have vulnerabilities that were not found. A gap can come several times."""
    unreadable = {each.ecosystem: each.unreadable_count for each in feeds}
    for origin, documents in matches.origins.items():
        if gap := _feed_gap(origin, feeds) or _release_gap(origin, feeds) or _doubt_gap(origin):
            yield gap, documents
        if count := unreadable.get(name := origin.ecosystem):
            reason = f"{counted(count, 'unreadable record')} in the archive of {name}"
            yield Gap(EXPOSURE_UNKNOWN_NO_FEED, reason, name), documents
    yield _INCOMPLETE, _not_covering(matches, matches.covering)


def gaps_for(
    matches: Matches, feeds: Sequence[advisory_feed_pb2.Feed], ecosystems: Set[str]
) -> Iterator[tuple[Gap, _Documents]]:
    """Yields why documents may have one vulnerability, whose advisories name packages of these ecosystems.

    A missing feed may have a further advisory of it. So any such feed is a gap. An unreadable record is none, or it
    would take the answers of all other records away.
    """
    for origin, documents in matches.origins.items():
        if origin.ecosystem not in ecosystems:
            gap = _feed_gap(origin, feeds)
        else:
            gap = _doubt_gap(origin) if origin.doubt is Doubt.NO_SOURCE else None
        if gap := gap or _release_gap(origin, feeds):
            yield gap, documents
    for ecosystem in ecosystems & ECOSYSTEMS.keys():
        yield _INCOMPLETE, incomplete_for(matches, ECOSYSTEMS[ecosystem].type)
    if ecosystems and ecosystems.isdisjoint(ECOSYSTEMS):
        gap = Gap(EXPOSURE_UNKNOWN_NOT_COVERED, Doubt.NO_ECOSYSTEM.value)
        yield gap, np.ones(matches.documents, np.bool_)


def incomplete_for(matches: Matches, type_: str) -> _Documents:
    """Tells for each document whether it may omit packages of a type."""
    # A system has the packages of one distribution. A list of those rules out the others.
    return _not_covering(matches, DISTRIBUTION_TYPES if type_ in DISTRIBUTION_TYPES else {type_})


def _feed_gap(origin: Origin, feeds: Sequence[advisory_feed_pb2.Feed]) -> Gap | None:
    name = origin.ecosystem
    feed = next((each for each in feeds if each.ecosystem == name), None)
    if not name or (feed is not None and feed.HasField("content_time")):
        return None
    if name not in ECOSYSTEMS:
        return Gap(EXPOSURE_UNKNOWN_NO_FEED, f"no feed can be matched for {name}", name)
    reason = f"no feed for {name}" if feed is None else f"only single records for {name}"
    return Gap(EXPOSURE_UNKNOWN_NO_FEED, reason, name)


def _release_gap(origin: Origin, feeds: Sequence[advisory_feed_pb2.Feed]) -> Gap | None:
    """Feeds drop a release at the end of its life. Its hosts must not look clean then."""
    name, release, _ = origin
    named = [each for feed in feeds if feed.ecosystem == name for each in feed.releases]
    if named and all(is_release(release, each) is False for each in named):
        return Gap(EXPOSURE_UNKNOWN_NO_FEED, f"no advisories for {name} {release}", name)
    return None


def _doubt_gap(origin: Origin) -> Gap | None:
    return Gap(EXPOSURE_UNKNOWN_NOT_COVERED, origin.doubt.value) if origin.doubt else None


def _not_covering(matches: Matches, types: Iterable[str]) -> _Documents:
    covering = np.zeros(matches.documents, np.bool_)
    for type_ in matches.covering.keys() & {EVERY_KIND, *types}:
        covering |= matches.covering[type_]
    return ~covering
