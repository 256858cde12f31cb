"""Compares the software installed on a node with the registered releases.

A version string proves nothing, so a component is only verified if its measured digest belongs to a verified release.
"""

import enum
from collections.abc import Mapping
from typing import Final, NamedTuple

from controller.fleet.state_view import StateView
from controller.fleet.supply.platforms import installed_digest, release_contents
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from souverix.v1 import node_pb2, release_pb2, supply_chain_pb2
from souverix.v1.supply_chain_pb2 import (
    COMPONENT_VERDICT_UNKNOWN,
    COMPONENT_VERDICT_UNVERIFIED,
    COMPONENT_VERDICT_VERIFIED,
)

#: The placeholder digest for a component whose files are corrupt.
CORRUPT_DIGEST: Final = "damaged"

#: Verdicts from worst to best. A node's verdict is the worst verdict among its components.
WORST_FIRST: Final = (COMPONENT_VERDICT_UNVERIFIED, COMPONENT_VERDICT_UNKNOWN, COMPONENT_VERDICT_VERIFIED)

#: With these health values, a component might be installed even though it reports no version.
_INCONCLUSIVE_HEALTH: Final = (node_pb2.RUNTIME_HEALTH_UNKNOWN, node_pb2.RUNTIME_HEALTH_FAILED)


class InstalledComponent(NamedTuple):
    """A component as reported by a node."""

    component: str
    #: Empty if the node cannot determine the version.
    version: str
    #: The measured digest, `CORRUPT_DIGEST`, or empty if unknown.
    digest: str = ""


class ContentMatch(enum.Enum):
    """Whether a measured digest matches the release registered for the version."""

    NO_RELEASE = enum.auto()
    UNKNOWN = enum.auto()
    SAME = enum.auto()
    OTHER = enum.auto()


class ContentComparison(NamedTuple):
    """The result of comparing one component."""

    match: ContentMatch
    #: A human-readable explanation, unless `match` is `SAME`.
    reason: str = ""
    #: The release content that matched. None unless `match` is `SAME`.
    content: release_pb2.PlatformContent | None = None


def to_installed_component(component: node_pb2.ComponentState) -> InstalledComponent:
    """Extracts the installed version and digest from a component's reported state."""
    digest = CORRUPT_DIGEST if component.damage else component.digest
    return InstalledComponent(component.name, component.version, digest)


def list_installed_components(actual: node_pb2.ActualState) -> tuple[InstalledComponent, ...]:
    """Returns the components in a report that are, or might be, installed."""
    components = (state for state in actual.components if state.version or state.health in _INCONCLUSIVE_HEALTH)
    return tuple(map(to_installed_component, components))


def compare_content(
    supply_policy: SupplyPolicyEvaluator, domain: str, installed: InstalledComponent
) -> ContentComparison:
    """Compares a component's measured digest with its version's release. Content for any platform is a match."""
    component, version, digest = installed
    if digest == CORRUPT_DIGEST:
        return ContentComparison(ContentMatch.OTHER, "the installed files are corrupt")
    artifact = supply_policy.artifact(domain, version, component, digest)
    if artifact is None:
        return ContentComparison(ContentMatch.NO_RELEASE, "no artifact is registered for the installed version")
    coverage, spec, _ = artifact
    if not digest:
        return ContentComparison(ContentMatch.UNKNOWN, "the node does not report a digest for the component")
    for content in release_contents(spec):
        if installed_digest(content) == digest:
            return ContentComparison(ContentMatch.SAME, content=content)
    if spec.kind == supply_chain_pb2.ARTIFACT_KIND_CONTAINER_IMAGE and not spec.platforms:
        return ContentComparison(ContentMatch.UNKNOWN, f"{coverage.artifact} has no image ID to compare against")
    return ContentComparison(ContentMatch.OTHER, f"the installed digest {digest} does not match {coverage.artifact}")


def verify_component(
    supply_policy: SupplyPolicyEvaluator, domain: str, installed: InstalledComponent
) -> tuple[supply_chain_pb2.ComponentVerdict, str]:
    """Returns a component's verdict in a domain, with an explanation unless it is verified."""
    if not installed.version:
        return COMPONENT_VERDICT_UNKNOWN, "the node cannot determine the installed version"
    component, version, digest = installed
    artifact = supply_policy.artifact(domain, version, component, digest)
    coverage = artifact[0] if artifact else supply_policy.coverage(domain, version, component)
    if not coverage.is_verified:
        return COMPONENT_VERDICT_UNVERIFIED, coverage.message
    match, reason, _ = compare_content(supply_policy, domain, installed)
    if match is ContentMatch.SAME:
        return COMPONENT_VERDICT_VERIFIED, ""
    return COMPONENT_VERDICT_UNVERIFIED if match is ContentMatch.OTHER else COMPONENT_VERDICT_UNKNOWN, reason


def has_content_mismatch(
    state_view: StateView, domain: str, actual: node_pb2.ActualState, versions: Mapping[str, str]
) -> bool:
    """Returns whether any component reports its expected version but is corrupt or does not match that release.

    `versions` maps component names to their expected versions.
    """
    measured_components = [
        installed for installed in map(to_installed_component, actual.components) if installed.digest
    ]
    if not measured_components:
        return False
    supply_policy = SupplyPolicyEvaluator(state_view, 0)
    return any(
        compare_content(supply_policy, domain, installed).match is ContentMatch.OTHER
        for installed in measured_components
        if installed.version == versions.get(installed.component)
    )
