"""Decides whether an advisory affects a component: yes, no, or unknown with a reason.

The entries for the component's package and release are evaluated by OSV's algorithm. The answer is unknown where that
algorithm says "affected", but the entry may be about something else: another release, module stream or numbering.
"""

from __future__ import annotations

import enum
import functools
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from controller.features.advisories.osv.ecosystems import (
    ECOSYSTEMS,
    PackageKey,
    ecosystem_of,
    package_key,
)
from controller.features.advisories.osv.ranges import (
    PARSED_CACHE_SIZE,
    Interval,
    intervals_of,
    version_key,
)
from controller.features.advisories.osv.records import Advisory, Entry
from controller.features.advisories.osv.severity import Severity
from controller.features.supply.sboms.distributions import is_release
from controller.features.supply.sboms.purls import DISTRIBUTION_TYPES, missing_namespace
from controller.features.supply.sboms.sbom import Component


class Status(enum.IntEnum):
    """The three answers. Of several, `max` gives the one that counts."""

    NOT_AFFECTED = 0
    UNKNOWN = 1
    AFFECTED = 2


class Doubt(enum.StrEnum):
    """Why an answer is unknown. The values are for people."""

    NO_ECOSYSTEM = "advisories cannot be matched for this kind of package"
    NO_SOURCE = "the SBOM does not name the source package"
    NO_NAMESPACE = "the SBOM does not name the package's group or vendor"
    NO_RELEASE = "the SBOM does not name the release of the distribution"
    BAD_VERSION = "the package's version cannot be compared"
    BAD_RANGE = "the advisory's versions cannot be compared"
    CUSTOM_RANGE = "the advisory's versions are not those of the module"
    OTHER_STREAM = "the advisory may be about another module stream or product"


class Verdict(NamedTuple):
    """What one advisory means for one component."""

    status: Status
    #: If affected: the lowest fix that the advisory does not affect. Empty: it names none. Where advisories name source
    #: packages, it is a version of the source.
    fixed_version: str = ""
    #: Set unless the component is not affected.
    severity: Severity = Severity()
    #: Set if the status is unknown.
    doubt: Doubt | None = None


NOT_AFFECTED: Final = Verdict(Status.NOT_AFFECTED)

#: The first two numbers of an RPM version. No module stream is narrower.
_SERIES: Final = re.compile(r"(?:\d+:)?(\d+(?:\.\d+)?)")


def evaluate(advisory: Advisory, component: Component) -> Verdict:
    """Returns what an advisory means for a component. See `doubt_about` for components that it may fail to name."""
    key, version = _named(component)
    if key is None or advisory.is_withdrawn or not (named := advisory.entries.get(key)):
        return NOT_AFFECTED
    scheme, release = component.package.type, component.distro_release
    entries = [each for each in named if is_release(release, each.stream.release) is not False]
    verdicts = _verdicts(entries, scheme, release, version)
    if not verdicts:
        return NOT_AFFECTED
    if len(entries) == len(entries[0].ranges) == 1 and not entries[0].versions:
        return verdicts[0]  # Nothing else can affect its fix.
    worst = max(verdicts, key=lambda each: (each.status, each.severity))
    fixed = _lowest_fix(entries, scheme, release, verdicts)
    return Verdict(worst.status, fixed, worst.severity, worst.doubt)


def names_update_stream(advisory: Advisory, component: Component) -> bool:
    """Tells whether an advisory has an entry for the update stream that a component was built in, such as an EUS."""
    key, version = _named(component)
    return key is not None and any(
        each.stream.has_built(version) and is_release(component.distro_release, each.stream.release)
        for each in advisory.entries.get(key, ())
    )


def doubt_about(component: Component) -> Doubt | None:
    """Returns why a component may be vulnerable although no advisory of a whole feed names it, or None."""
    if not (ecosystem := ecosystem_of(component.package)):
        return Doubt.NO_ECOSYSTEM
    if ECOSYSTEMS[ecosystem].names_sources and not component.source:
        return Doubt.NO_SOURCE
    if ECOSYSTEMS[ecosystem].distribution and not component.distro_release:
        return Doubt.NO_RELEASE
    return Doubt.NO_NAMESPACE if missing_namespace(component.package) else None


@functools.lru_cache(PARSED_CACHE_SIZE)
def _named(component: Component) -> tuple[PackageKey | None, str]:
    """Returns the package and the version by which advisories know a component."""
    key = package_key(component)
    by_source = key and component.source and ECOSYSTEMS[key.ecosystem].names_sources
    return key, component.source_version if by_source else component.version


def _verdicts(entries: Sequence[Entry], scheme: str, release: str, version: str) -> list[Verdict]:
    """Returns the verdicts of the entries that affect a version, or may do so."""
    general, own = [], []
    for entry in entries:
        stream = entry.stream
        if stream.has_built(version):
            own.append(entry)
        elif not stream.is_separate:
            general.append(entry)
    verdicts = []
    # An update stream has its own fixes, with lower versions than those of the main stream.
    for entry in own or general:
        found = _find(entry, scheme, version)
        if isinstance(found, Interval):
            found = _doubt(entry, found, release, version) or found
        if isinstance(found, Interval):
            verdicts.append(Verdict(Status.AFFECTED, found.fixed, entry.severity))
        elif found is not None:
            verdicts.append(Verdict(Status.UNKNOWN, "", entry.severity, found))
    return verdicts


def _find(entry: Entry, scheme: str, version: str) -> Interval | Doubt | None:
    """Returns the interval of an entry that has a version, or why that is not known, or None if there is none."""
    key = version_key(scheme, version)
    doubt = None if entry.ranges or entry.versions else Doubt.BAD_RANGE
    for range_ in entry.ranges:
        if (intervals := intervals_of(scheme, range_)) is None:
            doubt = Doubt.BAD_RANGE
        for interval in intervals or ():
            if interval.is_unbounded if key is None else interval.contains(scheme, key):
                return interval
    if entry.versions and _is_listed(entry.versions, scheme, version):
        return Interval(key, key, includes_end=True)
    return Doubt.BAD_VERSION if key is None else doubt


def _is_listed(versions: Sequence[str], scheme: str, version: str) -> bool:
    if version in versions:
        return True
    # A language has several spellings of one version, such as "1.0" and "v1.0.0".
    key = None if scheme in DISTRIBUTION_TYPES else version_key(scheme, version)
    others = (version_key(scheme, each) for each in versions)
    return key is not None and any(other is not None and other == key for other in others)


def _doubt(entry: Entry, interval: Interval, release: str, version: str) -> Doubt | None:
    """Returns why a version may not be affected although it is in an interval."""
    if not is_release(release, entry.stream.release):
        return Doubt.NO_RELEASE
    if entry.has_custom_ranges and interval.is_unbounded:
        return Doubt.CUSTOM_RANGE
    if entry.stream.is_uncertain or (
        interval.fixed and _module_series(interval.fixed) != _module_series(version)
    ):
        return Doubt.OTHER_STREAM
    return None


def _module_series(version: str) -> str:
    """Returns the series of a build from an RPM module, or an empty text. Advisories do not name the module stream."""
    series = _SERIES.match(version) if ".module" in version else None
    return series[1] if series else ""


def _lowest_fix(
    entries: Sequence[Entry], scheme: str, release: str, verdicts: list[Verdict]
) -> str:
    """Follows the fixes upwards until no entry affects one. Entries may overlap."""
    tried = {""}
    while fixes := {each.fixed_version for each in verdicts} - tried:
        fixed = min(sorted(fixes), key=lambda each: version_key(scheme, each))
        tried.add(fixed)
        verdicts = _verdicts(entries, scheme, release, fixed)
        if all(each.status is not Status.AFFECTED for each in verdicts):
            return fixed
    return ""
