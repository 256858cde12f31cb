"""Finds coverage gaps: reasons why an SBOM without findings may still contain vulnerable packages.

Invariant: "not affected" requires that the SBOM identifies the package, and that a complete feed covers the package's
ecosystem, its distribution release and its build. Otherwise, a gap makes the result unknown and states the reason.

For example, an advisory from 14 August lists only Debian 13. It rules out Debian 12 if the feed has an advisory for
Debian 12 from that day or later. Otherwise, Debian 12 may have left the feed, and its hosts are unknown.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.features.advisories.matching.matches import Matches, PackageOrigin
from controller.features.advisories.osv.builds import UncoveredBuild
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS, PackageKey
from controller.features.advisories.osv.evaluation import UnknownReason
from controller.features.advisories.osv.records import ALL_PACKAGES, Advisory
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
_NEWER_SCHEMA_GAP: Final = Gap(EXPOSURE_UNKNOWN_NO_FEED, "an advisory uses a newer OSV schema; upgrade this controller")


def general_gaps(matches: Matches, feeds: Sequence[advisory_feed_pb2.Feed]) -> Iterator[tuple[Gap, _DocumentMask]]:
    """Yields each coverage gap with a mask of the SBOMs that it affects. A gap can be yielded more than once."""
    for origin, documents in matches.origins.items():
        feed = _find_feed(origin, feeds)
        gap = _wildcard_gap(origin, matches.wildcards) or _feed_gap(origin, feed) or _release_gap(origin, feed)
        if gap := gap or _metadata_gap(origin):
            yield gap, documents
        if gap := _unreadable_gap(feed):
            yield gap, documents
        if feed is not None and feed.newer_schema_count:
            records = format_count(feed.newer_schema_count, "record")
            reason = f"{records} with a newer OSV schema in the {feed.ecosystem} archive"
            yield Gap(EXPOSURE_UNKNOWN_NO_FEED, reason, feed.ecosystem), documents
    yield _INCOMPLETE_SBOM_GAP, _sboms_without_coverage(matches, matches.covering)


class VulnerabilityCoverage:
    """Determines where the feeds have evidence about one vulnerability, whose advisories are `advisories`."""

    def __init__(
        self, matches: Matches, feeds: Sequence[advisory_feed_pb2.Feed], advisories: Iterable[Advisory]
    ) -> None:
        self._matches, self._feeds = matches, feeds
        self._advisories = [advisory for advisory in advisories if not advisory.is_withdrawn]
        self._ecosystems = {ecosystem for advisory in self._advisories for ecosystem in advisory.ecosystems}
        self._named_releases = {
            (key.ecosystem, entry.stream.release)
            for advisory in self._advisories
            for key, entries in advisory.entries.items()
            for entry in entries
        }
        self._published_ms = max((advisory.published_ms for advisory in self._advisories), default=0)
        #: False if an advisory may affect packages in a way that this controller does not know.
        self.is_understood = all(advisory.is_understood for advisory in self._advisories)

    def iter_gaps(self) -> Iterator[tuple[Gap, _DocumentMask]]:
        """Yields each gap that may hide the vulnerability, with a mask of the SBOMs that it affects."""
        matches, ecosystems = self._matches, self._ecosystems
        for origin, documents in matches.origins.items():
            gap = _wildcard_gap(origin, (*matches.wildcards, *self._advisories))
            if origin.ecosystem in ecosystems and origin.unknown_reason is UnknownReason.NO_SOURCE:
                gap = _metadata_gap(origin)
            if gap := gap or _release_gap(origin, _find_feed(origin, self._feeds)) or self._evidence_gap(origin):
                yield gap, documents
        for ecosystem in ecosystems & ECOSYSTEMS.keys():
            yield _INCOMPLETE_SBOM_GAP, incomplete_sboms(matches, ECOSYSTEMS[ecosystem].type)
        all_documents = np.ones(matches.documents, np.bool_)
        if ecosystems and ecosystems.isdisjoint(ECOSYSTEMS):
            yield Gap(EXPOSURE_UNKNOWN_NOT_COVERED, UnknownReason.NO_ECOSYSTEM.value), all_documents
        if not self.is_understood:
            yield _NEWER_SCHEMA_GAP, all_documents

    def mask_unjudged_sboms(self, ecosystem: str) -> _DocumentMask:
        """Returns a mask of the SBOMs that have packages like those of `ecosystem`, but none with evidence.

        All distributions are alike, because a host can switch to another one and keep the vulnerable package.
        """
        count, family = self._matches.documents, ecosystem_family(ecosystem)
        is_unjudged, is_judged = np.zeros(count, np.bool_), np.zeros(count, np.bool_)
        for origin, documents in self._matches.origins.items():
            if not origin.ecosystem or ecosystem_family(origin.ecosystem) != family:
                continue
            if self._evidence_gap(origin):
                is_unjudged |= documents
            else:
                is_judged |= documents
        return is_unjudged & ~is_judged

    def _evidence_gap(self, origin: PackageOrigin) -> Gap | None:
        """Returns a gap unless an advisory names the origin's release, or its feed would have had such an advisory."""
        if any(
            ecosystem == origin.ecosystem and matches_release(origin.release, release)
            for ecosystem, release in self._named_releases
        ):
            return None
        feed = _find_feed(origin, self._feeds)
        gap = _feed_gap(origin, feed) or _wildcard_gap(origin, self._matches.wildcards) or _release_gap(origin, feed)
        if gap or feed is None:
            return gap
        # If the feed has a readable advisory, an unreadable record is probably about another vulnerability.
        gap = None if origin.ecosystem in self._ecosystems else _unreadable_gap(feed)
        return gap or _silence_gap(origin, feed, self._published_ms)


def ecosystem_family(ecosystem: str) -> str:
    """Returns a language ecosystem unchanged, and "distributions" for any distribution, even one unknown to OSV."""
    definition = ECOSYSTEMS.get(ecosystem)
    return ecosystem if definition and definition.type not in DISTRIBUTION_TYPES else "distributions"


def iter_build_gaps(builds: Mapping[int, UncoveredBuild]) -> Iterator[tuple[Gap, list[int]]]:
    """Groups builds, keyed by component ID, into coverage gaps. Yields each gap with its component IDs."""
    groups = defaultdict(list)
    for id_, build in builds.items():
        groups[build.key.ecosystem, build.reason].append(id_)
    for (ecosystem, reason), ids in groups.items():
        labels = sorted({builds[id_].label for id_ in ids})
        names = ", ".join(labels[:MAX_NAMED_PACKAGES]) + (", …" if labels[MAX_NAMED_PACKAGES:] else "")
        text = f"the {ecosystem} feed does not cover {reason}: {names}"
        yield Gap(EXPOSURE_UNKNOWN_NO_FEED, text, ecosystem), ids


def incomplete_sboms(matches: Matches, type_: str) -> _DocumentMask:
    """Returns a mask of the SBOMs that may omit packages of the given type."""
    # A system runs one distribution, so a complete package list for any distribution rules out the others.
    return _sboms_without_coverage(matches, DISTRIBUTION_TYPES if type_ in DISTRIBUTION_TYPES else {type_})


def _find_feed(origin: PackageOrigin, feeds: Sequence[advisory_feed_pb2.Feed]) -> advisory_feed_pb2.Feed | None:
    return next((feed for feed in feeds if feed.ecosystem == origin.ecosystem), None)


def _feed_gap(origin: PackageOrigin, feed: advisory_feed_pb2.Feed | None) -> Gap | None:
    """Returns a coverage gap if the package's ecosystem has no complete advisory feed."""
    name = origin.ecosystem
    if not name or (feed is not None and feed.HasField("content_time")):
        return None
    if name not in ECOSYSTEMS:
        return Gap(EXPOSURE_UNKNOWN_NO_FEED, f"advisory matching is not supported for {name}", name)
    reason = f"no feed for {name}" if feed is None else f"no complete feed for {name}"
    return Gap(EXPOSURE_UNKNOWN_NO_FEED, reason, name)


def _release_gap(origin: PackageOrigin, feed: advisory_feed_pb2.Feed | None) -> Gap | None:
    """Returns a gap if a complete feed does not track the distribution release.

    Feeds stop tracking end-of-life releases, and hosts that still run them must not appear free of vulnerabilities.
    An entry for all releases does not show which of them are tracked.
    """
    name, release, _ = origin
    if feed is None or not feed.HasField("content_time") or not release:
        return None
    if all(matches_release(release, tracked) is False for tracked in feed.releases if tracked):
        return Gap(EXPOSURE_UNKNOWN_NO_FEED, f"no current advisories for {name} {release}", name)
    return None


def _silence_gap(origin: PackageOrigin, feed: advisory_feed_pb2.Feed, published_ms: int) -> Gap | None:
    """Returns a gap if a complete feed has had no advisory for the origin since a vulnerability was published."""
    name, times = origin.ecosystem, [feed.content_time]
    if ECOSYSTEMS[name].distribution:
        if not origin.release:
            return Gap(EXPOSURE_UNKNOWN_NOT_COVERED, UnknownReason.NO_RELEASE.value)
        if not feed.last_publish_times:
            reason = f"the {name} archive was imported by release 0.1.0; import it again at an upgraded controller"
            return Gap(EXPOSURE_UNKNOWN_NO_FEED, reason, name)
        releases = feed.last_publish_times.items()
        times = [time for tracked, time in releases if tracked and matches_release(origin.release, tracked)]
    if any(time.ToMilliseconds() >= published_ms for time in times):
        return None
    reason = f"no advisories for {_format_origin(origin)} since this vulnerability was published"
    return Gap(EXPOSURE_UNKNOWN_NO_FEED, reason, name)


def _wildcard_gap(origin: PackageOrigin, advisories: Iterable[Advisory]) -> Gap | None:
    """Returns a gap if an advisory applies to all packages of the origin, as an end-of-life notice does."""
    key = PackageKey(origin.ecosystem, ALL_PACKAGES)
    for advisory in advisories:
        entries = () if advisory.is_withdrawn else advisory.entries.get(key, ())
        if any(matches_release(origin.release, entry.stream.release) is not False for entry in entries):
            reason = f"{advisory.id} applies to all packages of {_format_origin(origin)}"
            return Gap(EXPOSURE_UNKNOWN_NO_FEED, reason, origin.ecosystem)
    return None


def _unreadable_gap(feed: advisory_feed_pb2.Feed | None) -> Gap | None:
    if feed is None or not feed.unreadable_count:
        return None
    reason = f"{format_count(feed.unreadable_count, 'unreadable record')} in the {feed.ecosystem} archive"
    return Gap(EXPOSURE_UNKNOWN_NO_FEED, reason, feed.ecosystem)


def _format_origin(origin: PackageOrigin) -> str:
    return f"{origin.ecosystem} {origin.release}".rstrip()


def _metadata_gap(origin: PackageOrigin) -> Gap | None:
    """Returns a coverage gap if the package metadata is insufficient for advisory matching."""
    return Gap(EXPOSURE_UNKNOWN_NOT_COVERED, origin.unknown_reason.value) if origin.unknown_reason else None


def _sboms_without_coverage(matches: Matches, types: Iterable[str]) -> _DocumentMask:
    """Returns a mask of the SBOMs that have no complete package list for any of `types`."""
    is_covered = np.zeros(matches.documents, np.bool_)
    for type_ in matches.covering.keys() & {ALL_TYPES, *types}:
        is_covered |= matches.covering[type_]
    return ~is_covered
