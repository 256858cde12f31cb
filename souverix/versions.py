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
    if desired_version.prerelease != actual_version.prerelease:
        is_newer = prerelease_key(actual_version.prerelease) > prerelease_key(
            desired_version.prerelease
        )
        impact = "ahead_of_desired" if is_newer else "prerelease"
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_LOW, impact)
    if desired_version.build and desired_version.build != actual_version.build:
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_LOW, "other_build")
    return None


def is_downgrade(running_version: str, desired_version: str) -> bool:
    """Returns whether `desired_version` is known to be older than `running_version`.

    "7.2-1" may be a pre-release of 7.2 or a distribution's first revision of it, so it is not known to be older.
    """
    versions = (running_version, desired_version)
    if any(map(_PACKAGE_VERSION.fullmatch, versions)) or all(
        map(_LONG_VERSION.fullmatch, versions)
    ):
        from univers.debian import Version  # Imported lazily to keep startup fast.

        try:
            return bool(Version.from_string(desired_version) < Version.from_string(running_version))
        except ValueError:
            return False
    difference = get_version_difference(desired_version, running_version)
    old_version, new_version = read_version(running_version), read_version(desired_version)
    if not (difference and old_version and new_version) or difference.impact != "ahead_of_desired":
        return False
    return (
        old_version.release != new_version.release
        or bool(old_version.prerelease)
        or not new_version.prerelease[:1].isdecimal()
    )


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
