"""Parses the versions of components and rates the difference between two versions.

The format is "[component-][v]major[.minor[.patch]][-prerelease][+build]": Semantic Versioning 2.0 with optional parts.
Any other text is compared as it is.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from souverix.v1 import drift_pb2

#: Most digits of one number. Real versions have fewer, and converting long numbers takes time.
MAX_DIGITS = 18

_VERSION = re.compile(
    r"(?:(?P<component>[A-Za-z][A-Za-z0-9_.-]*?)-)?v?"
    rf"(?P<major>\d{{1,{MAX_DIGITS}}})(?:\.(?P<minor>\d{{1,{MAX_DIGITS}}}))?"
    rf"(?:\.(?P<patch>\d{{1,{MAX_DIGITS}}}))?"
    r"(?:-(?P<prerelease>[0-9A-Za-z.-]+))?(?:\+(?P<build>[0-9A-Za-z.-]+))?",
    re.ASCII,
)

Precedence = tuple[int, int, str]


class Version(NamedTuple):
    """A parsed version. Missing parts are zero or empty."""

    component: str
    release: tuple[int, int, int]
    prerelease: str
    build: str


class VersionDifference(NamedTuple):
    """How severe it is that a node runs another version than the desired one."""

    severity: drift_pb2.DriftSeverity
    #: A short, stable word (docs/concepts/twins.md).
    impact: str


def read_version(text: str) -> Version | None:
    """Parses a version. Returns None if the text has another format and so cannot be ordered."""
    match = _VERSION.fullmatch(text.strip())
    if match is None:
        return None
    release = (int(match["major"]), int(match["minor"] or 0), int(match["patch"] or 0))
    return Version(
        match["component"] or "", release, match["prerelease"] or "", match["build"] or ""
    )


def component_of(*texts: str) -> str:
    """Returns the first component named in one of the version texts; empty if there is none."""
    versions = map(read_version, texts)
    return next((each.component for each in versions if each is not None and each.component), "")


def version_difference(desired: str, actual: str) -> VersionDifference | None:
    """Returns how the actual version differs from the desired one, or None if they are equal. Components are compared
    only if both versions name one. Builds are compared only if the desired version names one.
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
        newer = prerelease_key(actual_version.prerelease) > prerelease_key(
            desired_version.prerelease
        )
        impact = "ahead_of_desired" if newer else "prerelease"
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_LOW, impact)
    if desired_version.build and desired_version.build != actual_version.build:
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_LOW, "other_build")
    return None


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
