"""Compares the version and the content that a component has with the release that it should have."""

from __future__ import annotations

from typing import Final, NamedTuple

from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.installed import (
    CORRUPT_DIGEST,
    ContentMatch,
    InstalledComponent,
    compare_content,
)
from souverix.v1 import drift_pb2
from souverix.versions import version_difference

#: The field that is unknown if the version is the desired one, and nothing shows whether the content is.
DIGEST_FIELD: Final = "digest"


class SoftwareDifference(NamedTuple):
    """How a component differs from its desired release. Without a severity it does not, as far as is known."""

    severity: drift_pb2.DriftSeverity = drift_pb2.DRIFT_SEVERITY_UNSPECIFIED
    #: A short, stable word (docs/concepts/twins.md).
    impact: str = ""
    #: What a waiver accepts: the version, or with the desired version the digest.
    actual: str = ""
    is_content_unknown: bool = False


def software_difference(
    supply_policy: AdmissionPolicy, domain: str, desired: str, installed: InstalledComponent
) -> SoftwareDifference:
    """Compares a component of a node in a domain with the version `desired`."""
    if (difference := version_difference(desired, installed.version)) is not None:
        return SoftwareDifference(*difference, installed.version)
    match = compare_content(supply_policy, domain, installed._replace(version=desired)).match
    if match is not ContentMatch.OTHER:
        return SoftwareDifference(is_content_unknown=match is ContentMatch.UNKNOWN)
    impact = "damaged" if installed.digest == CORRUPT_DIGEST else "other_content"
    return SoftwareDifference(drift_pb2.DRIFT_SEVERITY_HIGH, impact, installed.digest)
