"""Rates version drift and detects downgrades, using the order in `souverix.version_order`."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from souverix.v1 import drift_pb2
from souverix.version_order import Version, contradicts_native_order, read_version


class VersionDifference(NamedTuple):
    """The severity and kind of a mismatch between the desired and the actual version."""

    severity: drift_pb2.DriftSeverity
    #: A stable identifier for the kind of difference (docs/reference/twins.md).
    impact: str


def get_version_difference(desired: str, actual: str) -> VersionDifference | None:
    """Returns how the actual version differs from the desired version, or None if they match.

    Component names are compared only if both versions have one, and build metadata only if the desired version has it.
    """
    if desired.strip() == actual.strip():
        return None
    desired_version, actual_version = read_version(desired), read_version(actual)
    if desired_version is None or actual_version is None:
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_MEDIUM, "other_version")
    if actual_version.satisfies(desired_version):
        return None
    if not actual_version.is_comparable_to(desired_version):
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_HIGH, "other_component")
    if actual_version.precedence == desired_version.precedence:
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_LOW, "other_build")
    if contradicts_native_order(desired_version, actual_version):
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_MEDIUM, "ambiguous_order")
    return _rate_distance(desired_version, actual_version)


def is_order_ambiguous(first: str, second: str) -> bool:
    """Returns whether Semantic Versioning and package managers disagree about which version is newer.

    For example, Semantic Versioning puts "1.0-r10" before "1.0-r9" and both before "1.0". For a package manager, they
    are the tenth and ninth revisions of 1.0.
    """
    return _get_impact(first, second) == "ambiguous_order"


def is_downgrade(running_version: str, desired_version: str) -> bool:
    """Returns whether `desired_version` is known to be older than `running_version`. False if that is ambiguous."""
    return _get_impact(desired_version, running_version) == "ahead_of_desired"


def explain_irreversible(
    running_version: str,
    desired_version: str,
    irreversible_versions: Mapping[str, str],
    successions: Iterable[tuple[str, str]] = (),
) -> str:
    """Returns why a change from `running_version` to `desired_version` would cross an irreversible release, or
    an empty string.

    `irreversible_versions` maps each such version to its reason. A change crosses one if wanted < version <= running.
    `successions` holds pairs of an earlier and a later version, such as those of the component's recent updates. They
    order versions that cannot be compared, such as Git hashes.
    """
    if not running_version or desired_version in ("", running_version):
        return ""
    pairs = set(successions)

    def precedes(older: str, newer: str) -> bool:
        came_first = older != newer and (older, newer) in pairs
        return is_downgrade(newer, older) or (came_first and not is_downgrade(older, newer))

    for version, reason in sorted(irreversible_versions.items()):
        is_reached = get_version_difference(version, running_version) is None or precedes(version, running_version)
        if is_reached and precedes(desired_version, version):
            return f"cannot roll back from version {version}: {reason}"
    return ""


def _get_impact(desired: str, actual: str) -> str:
    difference = get_version_difference(desired, actual)
    return difference.impact if difference else ""


def _rate_distance(desired_version: Version, actual_version: Version) -> VersionDifference:
    desired, actual = desired_version.precedence, actual_version.precedence
    is_same_major = (actual.epoch, actual.numbers[0]) == (desired.epoch, desired.numbers[0])
    if actual > desired:
        severity = drift_pb2.DRIFT_SEVERITY_LOW if is_same_major else drift_pb2.DRIFT_SEVERITY_MEDIUM
        return VersionDifference(severity, "ahead_of_desired")
    if not is_same_major:
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_HIGH, "missing_major_release")
    if actual.numbers[1] < desired.numbers[1]:
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_MEDIUM, "missing_minor_release")
    if actual.numbers == desired.numbers and actual_version.is_prerelease:
        return VersionDifference(drift_pb2.DRIFT_SEVERITY_LOW, "prerelease")
    return VersionDifference(drift_pb2.DRIFT_SEVERITY_MEDIUM, "missing_security_patch")
