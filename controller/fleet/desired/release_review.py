"""What writes and plans ask about the vulnerabilities of releases. The feature `advisories` answers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, Protocol

from controller.fleet.desired.effective import Level, policies_along, versions_in
from controller.fleet.supply.admission_policy import AdmissionPolicy
from souverix.v1 import artifact_pb2, command_pb2, node_pb2, plan_pb2

#: Pairs of a component and a version.
Versions = set[tuple[str, str]]


class ReviewedRelease(NamedTuple):
    """A release, and the domain whose policy and suppressions count for it."""

    domain: str
    #: Resource name of the artifact. It may not be committed yet.
    artifact: str
    encoded_spec: bytes

    @classmethod
    def of(cls, domain: str, artifact: str, spec: artifact_pb2.ArtifactSpec) -> ReviewedRelease:
        """Returns the release of an artifact with this spec."""
        return cls(domain, artifact, spec.SerializeToString(deterministic=True))

    @property
    def spec(self) -> artifact_pb2.ArtifactSpec:
        """A copy of the spec."""
        return artifact_pb2.ArtifactSpec.FromString(self.encoded_spec)


class ReleaseChange(NamedTuple):
    """An update of one component. A release is None if no artifact describes it."""

    component: str
    #: Empty: the component is not installed.
    from_version: str
    to_version: str
    old: ReviewedRelease | None
    new: ReviewedRelease | None


class ReleaseReview(Protocol):
    """Answers from the feeds of this controller."""

    async def why_refused(self, release: ReviewedRelease) -> str:
        """Returns why a release is above the severity limit of its domain, for people; empty if not known to be."""

    async def compare(self, change: ReleaseChange) -> plan_pb2.VulnerabilityChange:
        """Returns what an update fixes and brings, without the number of nodes."""


def versions_named(
    supply_policy: AdmissionPolicy, domain: str, value: Level | command_pb2.Action
) -> Versions:
    """Returns the versions that a declaration or an action in a domain names, directly or through a named policy."""
    if isinstance(value, command_pb2.Action):
        parts = value.apply_config.components.items()
        return {(name, part.target_version) for name, part in parts if part.target_version}
    levels: list[Level] = [value]
    if isinstance(value, node_pb2.DesiredState) and value.policy:
        along = policies_along(supply_policy.facts, domain)
        levels[:0] = [each.spec for each in along if each.policy == value.policy][-1:]
    named = {field: version for level in levels for field, version in versions_in(level).items()}
    return {(field.component, version) for field, version in named.items()}


def releases_of(
    supply_policy: AdmissionPolicy, domain: str, versions: Versions
) -> Iterator[ReviewedRelease]:
    """Yields each artifact that one of some versions can mean in a domain."""
    for component, version in sorted(versions):
        for each in supply_policy.index.artifacts(domain, version, component):
            yield ReviewedRelease.of(domain, each.name, each.write.body())
