"""What a plan says about vulnerabilities: those that it fixes and brings, and the severity limits that it exceeds."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from controller.fleet.rollout.demands import Declaration
from controller.fleet.rollout.release_review import (
    ReleaseChange,
    ReleaseReview,
    ReviewedRelease,
    releases_of,
    versions_named,
)
from controller.fleet.rollout.wanted import Report, Wanted
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import content_for
from controller.fleet.supply.releases import measured_release
from souverix.v1 import artifact_pb2, release_pb2, rollout_pb2


def release_changes(
    supply_policy: AdmissionPolicy, domain: str, report: Report, wanted: Wanted
) -> Iterator[ReleaseChange]:
    """Yields the updates of one node. What it has follows from what it has measured, never from a version."""
    for part in wanted:
        component, running = part.name or report.own_component, report.release(part.name)[0]
        if part.version in ("", running):
            continue
        old = new = platform = None
        state = report.component(part.name)
        if state is not None and state.digest:
            had = measured_release(supply_policy, domain, component, state.digest, running)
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
    if platform is None or not platform.architecture or content_for(spec, platform) is None:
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
) -> list[rollout_pb2.VulnerabilityChange]:
    """Returns what the updates fix and bring, those of most nodes first. Equal results are added up."""
    numbers: Counter[bytes] = Counter()
    for change, nodes in nodes_by_change.items():
        numbers[(await review.compare(change)).SerializeToString(deterministic=True)] += nodes
    results = []
    for encoded, nodes in numbers.most_common():
        results.append(rollout_pb2.VulnerabilityChange.FromString(encoded))
        results[-1].nodes = nodes
    return results


async def refusals(
    review: ReleaseReview,
    supply_policy: AdmissionPolicy,
    rollout: Declaration,
    before: rollout_pb2.RolloutSpec,
) -> list[str]:
    """Returns why the severity limit would refuse a rollout. `before` is empty unless it is an edit."""
    old, new = (versions_named(supply_policy, rollout.owner, e) for e in (before, rollout.spec))
    return await _reasons(review, releases_of(supply_policy, rollout.owner, new - old))


async def limits_below(
    review: ReleaseReview, rollout: Declaration, changes: Iterable[ReleaseChange]
) -> list[str]:
    """Returns warnings about the limits of lower domains. A zone must not stop the rollout of its siblings."""
    releases = (e.new for e in changes if e.new is not None and e.new.domain != rollout.owner)
    reasons = await _reasons(review, () if rollout.spec.undoes else releases)
    return [f"{reason}; that does not stop this rollout" for reason in reasons]


async def _reasons(review: ReleaseReview, releases: Iterable[ReviewedRelease]) -> list[str]:
    reasons = [await review.why_refused(each) for each in dict.fromkeys(releases)]
    return list(dict.fromkeys(filter(None, reasons)))
