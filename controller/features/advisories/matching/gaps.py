"""Finds coverage gaps: reasons why an SBOM without findings may still contain vulnerable packages.

Invariant: "not affected" requires that the SBOM identifies the package, and that a complete feed covers the package's
ecosystem, its distribution release and its build. Otherwise, a gap makes the result unknown and states the reason.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.features.advisories.matching.matches import Matches, PackageOrigin
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS, PackageKey
from controller.features.advisories.osv.evaluation import UnknownReason
from controller.features.advisories.osv.records import Advisory
from controller.features.supply.sboms.distributions import matches_release
from controller.features.supply.sboms.purls import DISTRIBUTION_TYPES
from controller.features.supply.sboms.sbom import ALL_TYPES
from souverix.formatting import format_count
from souverix.v1 import advisory_feed_pb2, artifact_pb2
from souverix.v1.artifact_pb2 import EXPOSURE_UNKNOWN_NO_FEED, EXPOSURE_UNKNOWN_NOT_COVERED

#: Maximum number of packages named in the reason for a gap.
MAX_NAMED_PACKAGES: Final = 5

_DocumentMask = npt.NDArray[np.bool_]


class Gap(NamedTuple):
    """The fields of a `CoverageGap`, except for the node count."""

    exposure: artifact_pb2.Exposure
    reason: str
    ecosystem: str = ""


NO_FEEDS: Final = Gap(EXPOSURE_UNKNOWN_NO_FEED, "this controller has no advisory feeds")
_INCOMPLETE_SBOM_GAP: Final = Gap(EXPOSURE_UNKNOWN_NOT_COVERED, "the SBOM does not list all packages")


def general_gaps(matches: Matches, feeds: Sequence[advisory_feed_pb2.Feed]) -> Iterator[tuple[Gap, _DocumentMask]]:
    """Yields each coverage gap with a mask of the SBOMs that it affects. A gap can be yielded more than once."""
    unreadable_counts = {feed.ecosystem: feed.unreadable_count for feed in feeds}
    for origin, documents in matches.origins.items():
        if gap := _feed_gap(origin, feeds) or _release_gap(origin, feeds) or _metadata_gap(origin):
            yield gap, documents
        if count := unreadable_counts.get(name := origin.ecosystem):
            reason = f"{format_count(count, 'unreadable record')} in the {name} archive"
            yield Gap(EXPOSURE_UNKNOWN_NO_FEED, reason, name), documents
    yield _INCOMPLETE_SBOM_GAP, _sboms_without_coverage(matches, matches.covering)


def iter_vulnerability_gaps(
    matches: Matches,
    feeds: Sequence[advisory_feed_pb2.Feed],
    packages: Iterable[PackageKey],
    advisories: Sequence[Advisory],
) -> Iterator[tuple[Gap, _DocumentMask]]:
    """Yields the coverage gaps for a single vulnerability.

    A missing feed is a gap for every release that the known advisories do not name, because the feed may contain
    another advisory. Unreadable records are ignored, because one bad record would otherwise make every result unknown.
    """
    ecosystems = {key.ecosystem for key in packages}
    named_releases = {
        (key.ecosystem, entry.stream.release)
        for advisory in advisories
        if not advisory.is_withdrawn
        for key, entries in advisory.entries.items()
        for entry in entries
    }
    for origin, documents in matches.origins.items():
        is_named = any(
            ecosystem == origin.ecosystem and matches_release(origin.release, release)
            for ecosystem, release in named_releases
        )
        gap = None if is_named else _feed_gap(origin, feeds)
        if origin.ecosystem in ecosystems and origin.unknown_reason is UnknownReason.NO_SOURCE:
            gap = _metadata_gap(origin)
        if gap := gap or _release_gap(origin, feeds):
            yield gap, documents
    for ecosystem in ecosystems & ECOSYSTEMS.keys():
        yield _INCOMPLETE_SBOM_GAP, incomplete_sboms(matches, ECOSYSTEMS[ecosystem].type)
    if ecosystems and ecosystems.isdisjoint(ECOSYSTEMS):
        gap = Gap(EXPOSURE_UNKNOWN_NOT_COVERED, UnknownReason.NO_ECOSYSTEM.value)
        yield gap, np.ones(matches.documents, np.bool_)


def iter_build_gaps(matches: Matches, component_ids: Iterable[int]) -> Iterator[tuple[Gap, list[int]]]:
    """Groups components from `matches.uncovered` into coverage gaps, and yields each gap with its component IDs."""
    groups = defaultdict(list)
    for id_ in component_ids:
        build = matches.uncovered[id_]
        groups[build.key.ecosystem, build.reason].append(id_)
    for (ecosystem, reason), ids in groups.items():
        labels = sorted({matches.uncovered[id_].label for id_ in ids})
        names = ", ".join(labels[:MAX_NAMED_PACKAGES]) + (", …" if labels[MAX_NAMED_PACKAGES:] else "")
        text = f"the {ecosystem} feed does not cover {reason}: {names}"
        yield Gap(EXPOSURE_UNKNOWN_NO_FEED, text, ecosystem), ids


def incomplete_sboms(matches: Matches, type_: str) -> _DocumentMask:
    """Returns a mask of the SBOMs that may omit packages of the given type."""
    # A system runs one distribution, so a complete package list for any distribution rules out the others.
    return _sboms_without_coverage(matches, DISTRIBUTION_TYPES if type_ in DISTRIBUTION_TYPES else {type_})


def mask_switched_sboms(
    matches: Matches, feeds: Sequence[advisory_feed_pb2.Feed], ecosystem: str, release: str
) -> _DocumentMask:
    """Returns a mask of the SBOMs that have OS packages, but none from this release or from one that a feed covers."""
    is_uncovered, is_comparable = np.zeros(matches.documents, np.bool_), np.zeros(matches.documents, np.bool_)
    for origin, documents in matches.origins.items():
        name = origin.ecosystem
        if not name or (name in ECOSYSTEMS and not ECOSYSTEMS[name].distribution):
            continue
        if (name, origin.release) != (ecosystem, release) and (_feed_gap(origin, feeds) or _release_gap(origin, feeds)):
            is_uncovered |= documents
        else:
            is_comparable |= documents
    return is_uncovered & ~is_comparable


def _feed_gap(origin: PackageOrigin, feeds: Sequence[advisory_feed_pb2.Feed]) -> Gap | None:
    """Returns a coverage gap if the package's ecosystem has no complete advisory feed."""
    name = origin.ecosystem
    feed = next((candidate for candidate in feeds if candidate.ecosystem == name), None)
    if not name or (feed is not None and feed.HasField("content_time")):
        return None
    if name not in ECOSYSTEMS:
        return Gap(EXPOSURE_UNKNOWN_NO_FEED, f"advisory matching is not supported for {name}", name)
    reason = f"no feed for {name}" if feed is None else f"no complete feed for {name}"
    return Gap(EXPOSURE_UNKNOWN_NO_FEED, reason, name)


def _release_gap(origin: PackageOrigin, feeds: Sequence[advisory_feed_pb2.Feed]) -> Gap | None:
    """Returns a gap if the feed does not cover the distribution release.

    Feeds stop tracking end-of-life releases, and hosts that still run them must not appear free of vulnerabilities.
    """
    name, release, _ = origin
    covered_releases = [
        covered_release for feed in feeds if feed.ecosystem == name for covered_release in feed.releases
    ]
    if covered_releases and all(
        matches_release(release, covered_release) is False for covered_release in covered_releases
    ):
        return Gap(EXPOSURE_UNKNOWN_NO_FEED, f"no current advisories for {name} {release}", name)
    return None


def _metadata_gap(origin: PackageOrigin) -> Gap | None:
    """Returns a coverage gap if the package metadata is insufficient for advisory matching."""
    return Gap(EXPOSURE_UNKNOWN_NOT_COVERED, origin.unknown_reason.value) if origin.unknown_reason else None


def _sboms_without_coverage(matches: Matches, types: Iterable[str]) -> _DocumentMask:
    """Returns a mask of the SBOMs that have no complete package list for any of `types`."""
    is_covered = np.zeros(matches.documents, np.bool_)
    for type_ in matches.covering.keys() & {ALL_TYPES, *types}:
        is_covered |= matches.covering[type_]
    return ~is_covered
