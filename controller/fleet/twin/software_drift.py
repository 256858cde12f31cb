"""Compares a component's installed version and content with its desired release."""

from typing import Final, NamedTuple

from controller.fleet.supply.installed import CORRUPT_DIGEST, ContentMatch, InstalledComponent, compare_content
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from souverix.component_versions import get_version_difference
from souverix.v1 import drift_pb2

#: The field reported as unknown when the version matches but the content cannot be checked.
DIGEST_FIELD: Final = "digest"


class SoftwareDifference(NamedTuple):
    """How a component differs from its desired release. An unspecified severity means that there is no known
    difference.
    """

    severity: drift_pb2.DriftSeverity = drift_pb2.DRIFT_SEVERITY_UNSPECIFIED
    #: A stable keyword for the kind of difference (docs/reference/twins.md).
    impact: str = ""
    #: The value that a waiver must accept: the installed version, or the digest if only the content differs.
    actual: str = ""
    is_content_unknown: bool = False


def software_difference(
    supply_policy: SupplyPolicyEvaluator, domain: str, desired: str, installed: InstalledComponent
) -> SoftwareDifference:
    """Compares an installed component with the release that version `desired` resolves to in `domain`."""
    if (difference := get_version_difference(desired, installed.version)) is not None:
        return SoftwareDifference(*difference, installed.version)
    match = compare_content(supply_policy, domain, installed._replace(version=desired)).match
    if match is not ContentMatch.OTHER:
        return SoftwareDifference(is_content_unknown=match is ContentMatch.UNKNOWN)
    impact = "damaged" if installed.digest == CORRUPT_DIGEST else "other_content"
    return SoftwareDifference(drift_pb2.DRIFT_SEVERITY_HIGH, impact, installed.digest)
