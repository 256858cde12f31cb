"""Finds the vulnerabilities that a policy edit fixes and introduces, and the severity limits that it exceeds."""

from __future__ import annotations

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
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import select_content
from controller.fleet.supply.releases import find_release_by_digest
from souverix.internal.v1.assignment_pb2 import StepComponent
from souverix.v1 import artifact_pb2, plan_pb2, policy_pb2, release_pb2


def release_changes(
    node: AssignedNode, components: Iterable[StepComponent]
) -> Iterator[ReleaseChange]:
    """Yields a node's changes of release. The old release is identified by its measured digest, not by its version."""
    supply_policy, domain = node.assignments.supply_policy, node.domain
    for part in components:
        state = node.report.state_of(part.name)
        component, running = part.name, state.version
        if part.version in ("", running):
            continue
        old = new = platform = None
        if state.digest:
            had = find_release_by_digest(supply_policy, domain, component, state.digest, running)
            if had is not None and had.content is not None:
                platform = had.content.platform if had.spec.platforms else None
                old = ReviewedRelease.of(domain, had.artifact, _only_for(platform, had.spec))
        if (artifact := supply_policy.artifact(domain, part.version, component)) is not None:
            coverage, spec, _ = artifact
            new = ReviewedRelease.of(domain, coverage.artifact, _only_for(platform, spec))
        yield ReleaseChange(component, running, part.version, old, new)


def _only_for(
    platform: release_pb2.Platform | None, spec: artifact_pb2.ArtifactSpec
) -> artifact_pb2.ArtifactSpec:
    """Returns a spec without the contents that no node of a platform gets."""
    if platform is None or not platform.architecture or select_content(spec, platform) is None:
        return spec
    narrowed = artifact_pb2.ArtifactSpec()
    narrowed.CopyFrom(spec)
    narrowed.ClearField("platforms")
    narrowed.platforms.extend(
        each for each in spec.platforms if each.platform.architecture in ("", platform.architecture)
    )
    return narrowed


async def compared(
    review: ReleaseReview, nodes_by_change: Mapping[ReleaseChange, int]
) -> list[plan_pb2.VulnerabilityChange]:
    """Returns what the updates fix and bring, those of most nodes first. Equal results are added up."""
    numbers: Counter[bytes] = Counter()
    for change, nodes in nodes_by_change.items():
        numbers[(await review.compare(change)).SerializeToString(deterministic=True)] += nodes
    results = []
    for encoded, nodes in numbers.most_common():
        results.append(plan_pb2.VulnerabilityChange.FromString(encoded))
        results[-1].nodes = nodes
    return results


async def refusals(
    review: ReleaseReview,
    supply_policy: AdmissionPolicy,
    owner: str,
    before: policy_pb2.PolicySpec,
    after: policy_pb2.PolicySpec,
) -> list[str]:
    """Returns why the severity limit of the domain `owner` would reject a policy edit."""
    old, new = (requested_versions(supply_policy, owner, each) for each in (before, after))
    return await _reasons(review, resolve_releases(supply_policy, owner, new - old))


async def limits_below(
    review: ReleaseReview, owner: str, changes: Iterable[ReleaseChange]
) -> list[str]:
    """Returns warnings about the limits of subdomains. A zone must not stop the rollout to its siblings."""
    releases = (e.new for e in changes if e.new is not None and e.new.domain != owner)
    return [
        f"{reason}; that does not stop this rollout" for reason in await _reasons(review, releases)
    ]


async def _reasons(review: ReleaseReview, releases: Iterable[ReviewedRelease]) -> list[str]:
    reasons = [await review.why_refused(each) for each in dict.fromkeys(releases)]
    return list(dict.fromkeys(filter(None, reasons)))
