"""Finds the vulnerabilities that a policy edit fixes and introduces, and the severity limits that it exceeds."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.desired.release_review import (
    ReleaseChange,
    ReleaseReview,
    ReviewedRelease,
    requested_versions,
    resolve_releases,
)
from controller.fleet.supply.platforms import select_content
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.releases import find_release_by_digest
from souverix.internal.v1.assignment_pb2 import StepComponent
from souverix.v1 import artifact_pb2, plan_pb2, policy_pb2, release_pb2


def release_changes(node: AssignedNode, components: Iterable[StepComponent]) -> Iterator[ReleaseChange]:
    """Yields a node's release changes. The old release is identified by its measured digest, not by its version."""
    supply_policy, domain = node.assignments.supply_policy, node.domain
    for expected_component in components:
        state = node.report.get_component_state(expected_component.name)
        component, running_version = expected_component.name, state.version
        if expected_component.version in ("", running_version):
            continue
        old_release = new_release = platform = None
        if state.digest:
            installed_release = find_release_by_digest(supply_policy, domain, component, state.digest, running_version)
            if installed_release is not None and installed_release.content is not None:
                platform = installed_release.content.platform if installed_release.spec.platforms else None
                old_release = ReviewedRelease.from_spec(
                    domain, installed_release.artifact, _narrow_to_platform(platform, installed_release.spec)
                )
        if (artifact := supply_policy.artifact(domain, expected_component.version, component)) is not None:
            coverage, spec, _ = artifact
            new_release = ReviewedRelease.from_spec(domain, coverage.artifact, _narrow_to_platform(platform, spec))
        yield ReleaseChange(component, running_version, expected_component.version, old_release, new_release)


def _narrow_to_platform(
    platform: release_pb2.Platform | None, spec: artifact_pb2.ArtifactSpec
) -> artifact_pb2.ArtifactSpec:
    """Returns an artifact spec that contains only the content for the architecture of `platform`."""
    if platform is None or not platform.architecture or select_content(spec, platform) is None:
        return spec
    platform_spec = artifact_pb2.ArtifactSpec()
    platform_spec.CopyFrom(spec)
    platform_spec.ClearField("platforms")
    platform_spec.platforms.extend(
        content for content in spec.platforms if content.platform.architecture in ("", platform.architecture)
    )
    return platform_spec


async def compare_vulnerabilities(
    review: ReleaseReview, nodes_by_change: Mapping[ReleaseChange, int]
) -> list[plan_pb2.VulnerabilityChange]:
    """Returns the vulnerabilities that each release change fixes and introduces.

    Changes with identical results are combined, and the result that affects the most nodes comes first.
    """
    node_counts: Counter[bytes] = Counter()
    for change, node_count in nodes_by_change.items():
        node_counts[(await review.compare(change)).SerializeToString(deterministic=True)] += node_count
    results = []
    for encoded, node_count in node_counts.most_common():
        results.append(plan_pb2.VulnerabilityChange.FromString(encoded))
        results[-1].nodes = node_count
    return results


async def severity_rejections(
    review: ReleaseReview,
    supply_policy: SupplyPolicyEvaluator,
    owner: str,
    old_spec: policy_pb2.PolicySpec,
    new_spec: policy_pb2.PolicySpec,
) -> list[str]:
    """Returns why the severity limit of the domain `owner` would reject a policy edit."""
    old_versions, new_versions = requested_versions(old_spec), requested_versions(new_spec)
    return await _get_rejection_reasons(review, resolve_releases(supply_policy, owner, new_versions - old_versions))


async def downstream_severity_warnings(
    review: ReleaseReview, owner: str, changes: Iterable[ReleaseChange]
) -> list[str]:
    """Returns warnings for releases that exceed the severity limit of a downstream domain.

    These are not blockers, because one zone must not be able to stop the rollout to other zones.
    """
    releases = (change.new for change in changes if change.new is not None and change.new.domain != owner)
    return [f"{reason}; this does not block the rollout" for reason in await _get_rejection_reasons(review, releases)]


async def _get_rejection_reasons(review: ReleaseReview, releases: Iterable[ReviewedRelease]) -> list[str]:
    reasons = [await review.rejection_reason(release) for release in dict.fromkeys(releases)]
    return list(dict.fromkeys(filter(None, reasons)))
