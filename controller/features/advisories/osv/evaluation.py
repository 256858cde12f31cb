"""Determines whether an advisory affects a component: yes, no, or unknown with a reason.

The entries for the component's package and release are evaluated with the algorithm from the OSV schema ("Evaluation").
A component is reported as affected only if the entry definitely applies to it. If the entry may refer to a different
release, module stream or version numbering, the result is unknown.

For example, a Debian 12 entry is fixed in 3.0.11. Version 3.0.9 is affected on Debian 12, not affected by this entry on
Debian 11, and unknown if the SBOM does not specify the Debian release.
"""

import enum
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from controller.features.advisories.osv.builds import Build, find_uncovered_build, identify_build
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS, FIPS_MARKER, package_ecosystem
from controller.features.advisories.osv.ranges import Interval, find_affected_intervals, get_version_key
from controller.features.advisories.osv.records import Advisory, AffectedEntry
from controller.features.advisories.osv.severity import SeverityRating
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.distributions import matches_release
from controller.features.supply.sboms.kernels import is_kernel_tool
from controller.features.supply.sboms.purls import DISTRIBUTION_TYPES, find_missing_namespace


class MatchStatus(enum.IntEnum):
    """Whether a component is affected. Ordered so that `max` returns the worst status."""

    NOT_AFFECTED = 0
    UNKNOWN = 1
    AFFECTED = 2


class UnknownReason(enum.StrEnum):
    """Why a match status is unknown. The values are shown to users."""

    NO_ECOSYSTEM = "advisory matching is not supported for this package type"
    NO_PURL = "a component has no package URL, and CPEs are not matched"
    NO_SOURCE = "the SBOM does not specify the source package"
    NO_NAMESPACE = "the SBOM does not specify the package's group or vendor"
    NO_RELEASE = "the SBOM does not specify the distribution release"
    BAD_VERSION = "the package's version cannot be compared"
    BAD_RANGE = "the advisory's versions cannot be compared"
    CUSTOM_RANGE = "the advisory and the module use different version numbering"
    OTHER_STREAM = "the advisory may apply to a different module stream or product"
    OTHER_MODULE = "the advisory covers only a different module stream"
    NO_FIPS_ENTRY = "the advisory does not cover FIPS builds"
    EARLIER_RELEASE = "this version is affected in an earlier release, and may be left over from an upgrade"
    KERNEL_TOOL = "the feed does not say whether the vulnerability is in the kernel or in this tool"


class MatchVerdict(NamedTuple):
    """The result of evaluating one advisory against one component."""

    status: MatchStatus
    #: For an affected component, the lowest fixed version that is not itself affected, or empty if there is none. In
    #: ecosystems whose advisories refer to source packages, this is a source version.
    fixed_version: str = ""
    #: Set if the status is affected or unknown.
    severity: SeverityRating = SeverityRating()
    #: Set if the status is unknown.
    unknown_reason: UnknownReason | None = None
    #: Whether the component is a running kernel, and a kernel with the fix is already installed.
    is_fix_installed: bool = False


NOT_AFFECTED: Final = MatchVerdict(MatchStatus.NOT_AFFECTED)

#: Matches the major and minor number of an RPM version. No module stream is more specific than that.
_SERIES_PATTERN: Final = re.compile(r"(?:\d+:)?(\d+(?:\.\d+)?)")


def evaluate(advisory: Advisory, component: SbomComponent) -> MatchVerdict:
    """Evaluates an advisory against a component.

    `NOT_AFFECTED` is conclusive only if the feed covers the component's build, which `matching/gaps.py` determines.
    """
    build = identify_build(component)
    if build is None or advisory.is_withdrawn or component.is_inactive:
        return NOT_AFFECTED
    if build.release != component.distro_release and build.version == component.source_version:
        # A suffix can mislead: Debian 12 ships designate 1:15.0.2-0+deb11u1.
        entries = advisory.entries.get(build.key, ())
        if any(
            entry.stream.release == component.distro_release and build.version in entry.versions for entry in entries
        ):
            build = build._replace(release=component.distro_release)
    verdict = _evaluate_build(advisory, build)
    if verdict == NOT_AFFECTED and build.key.ecosystem == "Ubuntu":
        return _evaluate_as_leftover(advisory, build)
    if verdict.status is MatchStatus.AFFECTED and is_kernel_tool(component):
        return MatchVerdict(MatchStatus.UNKNOWN, "", verdict.severity, UnknownReason.KERNEL_TOOL)
    if verdict.fixed_version and component.pending_version:
        pending = component._replace(
            version=component.pending_version, source_version=component.pending_version, pending_version=""
        )
        if evaluate(advisory, pending) == NOT_AFFECTED and not find_uncovered_build(pending):
            return verdict._replace(is_fix_installed=True)
    return verdict


def covers_update_stream(advisory: Advisory, component: SbomComponent) -> bool:
    """Returns whether an advisory has an entry for the component's update stream, such as Red Hat EUS or nodejs:20."""
    build = identify_build(component)
    return build is not None and any(
        (entry.stream.owns_build(build.key.name, build.version) or _is_in_named_module(build.version, entry))
        and matches_release(build.release, entry.stream.release)
        for entry in advisory.entries.get(build.key, ())
    )


def predates_release(advisory: Advisory, component: SbomComponent) -> bool:
    """Returns whether an advisory shows that an Ubuntu build is older than all of its release's builds.

    An entry lists the release's affected versions, starting with the version that the release inherited from its
    predecessor. An even older version came from elsewhere. For example, the openssl entries for 22.04 start with
    1.1.1l-1ubuntu1 from 21.10, so they reveal 1.1.1f-1ubuntu2 from 20.04 as a leftover, but not the build from 21.10.
    """
    build = identify_build(component)
    if build is None or build.key.ecosystem != "Ubuntu" or not build.release or build.release in build.version:
        return False
    entries = [
        entry
        for entry in advisory.entries.get(build.key, ())
        if entry.stream.release == build.release and not entry.stream.is_separate and entry.versions
    ]
    return all(_is_older(build.version, listed) for entry in entries for listed in entry.versions) and any(
        isinstance(_find_interval(entry, "deb", build.version), Interval) for entry in entries
    )


def confirms_release(advisory: Advisory, component: SbomComponent) -> bool:
    """Returns whether an advisory shows that an Ubuntu build was built for its system's release.

    An entry's first version may be inherited from the preceding release, whose own updates sort directly after it. So
    the evidence is a version that is at least the second one, or the only one that the release has ever had.
    """
    build = identify_build(component)
    if build is None or build.key.ecosystem != "Ubuntu":
        return False
    for entry in advisory.entries.get(build.key, ()):
        if entry.stream.release == build.release:
            fixes = (version for range_ in entry.ranges for kind, version in range_.events if kind == "fixed")
            versions = (*entry.versions, *fixes)
            if any(not _is_older(build.version, version) for version in versions[1:] or versions):
                return True
    return False


def covers_only_earlier_releases(advisories: Sequence[Advisory], build: Build) -> bool:
    """Returns whether a vulnerability predates a build, but has no entry for the package in the build's release.

    That rules out the release's own builds, but not a leftover from a release that the feed no longer tracks.
    """
    entries = [entry for advisory in advisories for entry in advisory.entries.get(build.key, ())]
    return all(entry.stream.release != build.release for entry in entries) and any(
        kind == "introduced" and not _is_older(build.version, version)
        for entry in entries
        if "" < entry.stream.release < build.release
        for range_ in entry.ranges
        for kind, version in range_.events
    )


def find_metadata_gap(component: SbomComponent) -> UnknownReason | None:
    """Returns why a component's metadata is insufficient to rule out vulnerabilities, or None if it is sufficient."""
    if not (ecosystem := package_ecosystem(component.package)):
        return UnknownReason.NO_ECOSYSTEM
    if ECOSYSTEMS[ecosystem].uses_source_packages and not component.source:
        return UnknownReason.NO_SOURCE
    if ECOSYSTEMS[ecosystem].distribution and not component.distro_release:
        return UnknownReason.NO_RELEASE
    return UnknownReason.NO_NAMESPACE if find_missing_namespace(component.package) else None


def _evaluate_build(advisory: Advisory, build: Build) -> MatchVerdict:
    """Returns the worst verdict of the advisory's entries for the build's package and release."""
    entries = [
        entry
        for entry in advisory.entries.get(build.key, ())
        if matches_release(build.release, entry.stream.release) is not False
    ]
    scheme = ECOSYSTEMS[build.key.ecosystem].type
    verdicts = _evaluate_entries(entries, scheme, build)
    if not verdicts:
        return NOT_AFFECTED
    if len(entries) == len(entries[0].ranges) == 1 and not entries[0].versions:
        return verdicts[0]  # With a single range, the fixed version cannot be affected.
    worst_verdict = max(verdicts, key=lambda verdict: (verdict.status, verdict.severity))
    return worst_verdict._replace(fixed_version=_lowest_fix(entries, scheme, build, verdicts))


def _evaluate_as_leftover(advisory: Advisory, build: Build) -> MatchVerdict:
    """Returns an unknown verdict if an Ubuntu build may be an affected package from before a release upgrade.

    Most Ubuntu versions do not name their release. The evidence is an earlier release's entry that lists the version,
    or whose range contains it and has a newer fix or affected version. An open range alone is no evidence, because it
    contains the versions of all later releases.
    """
    entries = advisory.entries.get(build.key, ())
    has_own_entry = any(entry.stream.release == build.release and not entry.stream.is_separate for entry in entries)
    for entry in entries:
        if not "" < entry.stream.release < build.release:
            continue
        interval = None if has_own_entry or entry.stream.is_separate else _find_interval(entry, "deb", build.version)
        is_older = isinstance(interval, Interval) and (
            interval.fixed or (entry.versions and _is_older(build.version, entry.versions[-1]))
        )
        if is_older or build.version in entry.versions:
            return MatchVerdict(MatchStatus.UNKNOWN, "", entry.severity, UnknownReason.EARLIER_RELEASE)
    return NOT_AFFECTED


def _is_older(version: str, other: str) -> bool:
    """Returns whether a Debian version sorts before another. False if either is invalid."""
    key, other_key = get_version_key("deb", version), get_version_key("deb", other)
    return key is not None and other_key is not None and bool(key < other_key)


def _evaluate_entries(entries: Sequence[AffectedEntry], scheme: str, build: Build) -> list[MatchVerdict]:
    """Returns a verdict for each entry that affects or may affect the build."""
    (ecosystem, name), version, release = build
    is_fips = ecosystem == "Ubuntu" and FIPS_MARKER in version.lower()
    verdicts = []
    for entry in _select_stream_entries(entries, name, version):
        result = _find_interval(entry, scheme, version)
        if isinstance(result, Interval):
            result = _find_uncertainty(entry, result, release, version) or result
        elif result is None and is_fips and not entry.stream.is_separate:
            # A FIPS revision such as 4ubuntu0.fips.0.2 sorts after every fix in the main stream.
            result = UnknownReason.NO_FIPS_ENTRY
        if isinstance(result, Interval):
            verdicts.append(MatchVerdict(MatchStatus.AFFECTED, result.fixed, entry.severity))
        elif result is not None:
            verdicts.append(MatchVerdict(MatchStatus.UNKNOWN, "", entry.severity, result))
    return verdicts


def _select_stream_entries(entries: Sequence[AffectedEntry], name: str, version: str) -> list[AffectedEntry]:
    """Returns the entries for a build's own update stream, or else the entries for the main stream.

    An update stream takes precedence, because its backported fixes have lower version numbers.
    """
    if owners := [entry for entry in entries if entry.stream.owns_build(name, version)]:
        return [entry for entry in owners if not _is_for_other_builds(entry, version)] or owners
    return [entry for entry in entries if not entry.stream.is_separate]


def _is_for_other_builds(entry: AffectedEntry, version: str) -> bool:
    """Returns whether an entry is for an unfixed FIPS stream that has not published `version`.

    Ubuntu's certified FIPS streams stay unfixed while FIPS-updates receives the fix. The streams share a version
    marker, and on 16.04 even an ecosystem name, so only their version lists distinguish them.
    """
    if not entry.stream.is_separate or not entry.versions or version in entry.versions:
        return False
    return all(kind != "fixed" for range_ in entry.ranges for kind, _ in range_.events)


def _find_interval(entry: AffectedEntry, scheme: str, version: str) -> Interval | UnknownReason | None:
    """Returns the affected interval that contains `version`, an `UnknownReason`, or None if it is not affected."""
    key = get_version_key(scheme, version)
    reason = None if entry.ranges or entry.versions else UnknownReason.BAD_RANGE
    for range_ in entry.ranges:
        if (intervals := find_affected_intervals(scheme, range_)) is None:
            reason = UnknownReason.BAD_RANGE
        for interval in intervals or ():
            if interval.is_unbounded if key is None else interval.contains(scheme, key):
                return interval
    if entry.versions and _is_listed(entry.versions, scheme, version):
        return Interval(key, key, includes_end=True)
    return UnknownReason.BAD_VERSION if key is None else reason


def _is_listed(versions: Sequence[str], scheme: str, version: str) -> bool:
    if version in versions:
        return True
    # Language ecosystems allow several spellings of a version, such as "1.0" and "v1.0.0".
    key = None if scheme in DISTRIBUTION_TYPES else get_version_key(scheme, version)
    listed_keys = (get_version_key(scheme, candidate) for candidate in versions)
    return key is not None and any(other is not None and other == key for other in listed_keys)


def _find_uncertainty(entry: AffectedEntry, interval: Interval, release: str, version: str) -> UnknownReason | None:
    """Returns why an entry may not apply even though `version` is in its interval, or None if it applies."""
    if not matches_release(release, entry.stream.release):
        return UnknownReason.NO_RELEASE
    if entry.has_custom_ranges and interval.is_unbounded:
        return UnknownReason.CUSTOM_RANGE
    if (
        entry.stream.is_uncertain
        or _is_for_other_builds(entry, version)
        or (interval.fixed and _module_series(interval.fixed, entry) != _module_series(version, entry))
    ):
        is_named = _is_in_named_module(interval.fixed, entry)
        return UnknownReason.OTHER_MODULE if is_named else UnknownReason.OTHER_STREAM
    return None


def _is_in_named_module(version: str, entry: AffectedEntry) -> bool:
    return bool(entry.module_stream) and _module_series(version, entry) == entry.module_stream


def _module_series(version: str, entry: AffectedEntry) -> str:
    """Returns the module stream of an RPM module build, or an empty string for other versions.

    Unless the version starts with the stream that the advisory names, "major.minor" approximates the stream.
    """
    series = _SERIES_PATTERN.match(version) if ".module" in version else None
    if series is None:
        return ""
    return entry.module_stream if series[1].startswith(f"{entry.module_stream}.") else series[1]


def _lowest_fix(entries: Sequence[AffectedEntry], scheme: str, build: Build, verdicts: list[MatchVerdict]) -> str:
    """Returns the lowest fixed version that no overlapping entry affects, or an empty string if there is none."""
    tried_versions = {""}
    while fixes := {verdict.fixed_version for verdict in verdicts} - tried_versions:
        fixed_version = min(sorted(fixes), key=lambda version: get_version_key(scheme, version))
        tried_versions.add(fixed_version)
        verdicts = _evaluate_entries(entries, scheme, build._replace(version=fixed_version))
        if all(verdict.status is not MatchStatus.AFFECTED for verdict in verdicts):
            return fixed_version
    return ""
