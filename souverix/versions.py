"""Parses component versions and rates the severity of version drift.

The format is "[component-][v]major[.minor[.patch]][-prerelease][+build]", which is Semantic Versioning 2.0 with
optional parts. Other strings are compared for equality.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from souverix.v1 import drift_pb2

#: Maximum digits per version number. Real versions have fewer, and long numbers are slow to convert.
MAX_DIGITS = 18

_VERSION = re.compile(
    r"(?:(?P<component>[A-Za-z][A-Za-z0-9_.-]*?)-)?v?"
    rf"(?P<major>\d{{1,{MAX_DIGITS}}})(?:\.(?P<minor>\d{{1,{MAX_DIGITS}}}))?"
    rf"(?:\.(?P<patch>\d{{1,{MAX_DIGITS}}}))?"
    r"(?:-(?P<prerelease>[0-9A-Za-z.-]+))?(?:\+(?P<build>[0-9A-Za-z.-]+))?",
    re.ASCII,
)

#: Matches versions that need dpkg ordering because they have an epoch, a tilde or a distribution revision.
_PACKAGE_VERSION = re.compile(r"\d+:.+|\d.*(~|\+deb\d|ubuntu\d).*")

#: Firmware versions often have more than three numbers. dpkg orders these too.
_LONG_VERSION = re.compile(r"\d+(\.\d+){3,}")

#: Suffixes that precede the plain version in every scheme.
_PRERELEASE_WORD = re.compile(
    r"(alpha|beta|canary|dev|nightly|pre|preview|rc|snapshot)(?![a-z])", re.IGNORECASE
)

Precedence = tuple[int, int, str]


class Version(NamedTuple):
    """A parsed version. Missing parts are zero or empty."""

    component: str
    release: tuple[int, int, int]
    prerelease: str
    build: str


class VersionDifference(NamedTuple):
    """The severity and kind of a mismatch between the desired and the actual version."""

    severity: drift_pb2.DriftSeverity
    #: A stable identifier for the kind of difference (docs/concepts/twins.md).
    impact: str


def read_version(text: str) -> Version | None:
    """Parses a version. Returns None if the format is not recognized."""
    match = _VERSION.fullmatch(text.strip())
    if match is None:
        return None
    release = (int(match["major"]), int(match["minor"] or 0), int(match["patch"] or 0))
    return Version(
        match["component"] or "", release, match["prerelease"] or "", match["build"] or ""
    )


def get_version_difference(desired: str, actual: str) -> VersionDifference | None:
    """Returns how the actual version differs from the desired version, or None if they match.

    Component names are compared only if both versions have one, and build metadata only if the desired version has it.
    """
    if desired.strip() == actual.strip():
        return None
    desired_version, actual_version = read_version(desired), read_version(actual)
    if desired_version is None or actual_version is None:
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_MEDIUM, "other_version")
    if (
        desired_version.component
        and actual_version.component
        and desired_version.component != actual_version.component
    ):
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_HIGH, "other_component")
    if desired_version.release != actual_version.release:
        return _release_difference(desired_version.release, actual_version.release)
    if _do_schemes_disagree(desired_version.prerelease, actual_version.prerelease):
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_MEDIUM, "ambiguous_order")
    if desired_version.prerelease != actual_version.prerelease:
        is_newer = prerelease_key(actual_version.prerelease) > prerelease_key(
            desired_version.prerelease
        )
        impact = "ahead_of_desired" if is_newer else "prerelease"
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_LOW, impact)
    if desired_version.build and desired_version.build != actual_version.build:
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_LOW, "other_build")
    return None


def is_order_ambiguous(first: str, second: str) -> bool:
    """Returns whether Semantic Versioning and package managers disagree about which version is newer.

    For example, Semantic Versioning puts "1.0-r10" before "1.0-r9" and both before "1.0". For a package manager, they
    are the tenth and ninth revisions of 1.0.
    """
    return not _needs_dpkg_order(first, second) and _get_impact(first, second) == "ambiguous_order"


def is_downgrade(running_version: str, desired_version: str) -> bool:
    """Returns whether `desired_version` is known to be older than `running_version`. False if that is ambiguous."""
    if _needs_dpkg_order(running_version, desired_version):
        from univers.debian import Version  # Imported lazily to keep startup fast.

        try:
            return bool(Version.from_string(desired_version) < Version.from_string(running_version))
        except ValueError:
            return False
    return _get_impact(desired_version, running_version) == "ahead_of_desired"


def explain_irreversible(
    running_version: str,
    desired_version: str,
    irreversible_versions: Mapping[str, str],
    replaced: Iterable[tuple[str, str]] = (),
) -> str:
    """Returns why a change from `running_version` to `desired_version` would cross an irreversible release, or
    an empty string.

    `irreversible_versions` maps each such version to its reason. A change crosses one if wanted < version <= running.
    `replaced` holds the previous and the new version of the component's recent updates. It orders versions that
    cannot be compared, such as Git hashes.
    """
    if not running_version or desired_version in ("", running_version):
        return ""
    updates = set(replaced)

    def precedes(older: str, newer: str) -> bool:
        was_replaced = older != newer and (older, newer) in updates
        return is_downgrade(newer, older) or (was_replaced and not is_downgrade(older, newer))

    for version, reason in sorted(irreversible_versions.items()):
        is_reached = get_version_difference(version, running_version) is None or precedes(
            version, running_version
        )
        if is_reached and precedes(desired_version, version):
            return f"cannot roll back from version {version}: {reason}"
    return ""


def _get_impact(desired: str, actual: str) -> str:
    difference = get_version_difference(desired, actual)
    return difference.impact if difference else ""


def _needs_dpkg_order(*versions: str) -> bool:
    return any(map(_PACKAGE_VERSION.fullmatch, versions)) or all(
        map(_LONG_VERSION.fullmatch, versions)
    )


def _do_schemes_disagree(*suffixes: str) -> bool:
    return any(
        pick(suffixes, key=prerelease_key) != pick(suffixes, key=_revision_key)
        for pick in (min, max)
    )


def _revision_key(suffix: str) -> tuple[bool, list[Precedence]]:
    """Returns a sort key that treats a suffix as a package revision, in which all digits compare as numbers."""
    _, parts = prerelease_key(".".join(re.findall(r"\d+|[A-Za-z]+", suffix)))
    return not _PRERELEASE_WORD.match(suffix), parts


def _release_difference(
    desired: tuple[int, int, int], actual: tuple[int, int, int]
) -> VersionDifference:
    if actual > desired:
        if actual[0] > desired[0]:
            return VersionDifference(drift_pb2.DRIFT_SEVERITY_MEDIUM, "ahead_of_desired")
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_LOW, "ahead_of_desired")
    if actual[0] < desired[0]:
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_HIGH, "missing_major_release")
    if actual[1] < desired[1]:
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_MEDIUM, "missing_minor_release")
    return VersionDifference(drift_pb2.DRIFT_SEVERITY_MEDIUM, "missing_security_patch")


def prerelease_key(prerelease: str) -> tuple[bool, list[Precedence]]:
    """Returns a sort key: pre-releases before the release, numbers before words, fewer parts before more."""
    parts = prerelease.split(".") if prerelease else []
    return not parts, [
        (0, int(part), "") if part.isdecimal() and len(part) <= MAX_DIGITS else (1, 0, part)
        for part in parts
    ]
