"""The interface through which writes and plans check releases for vulnerabilities. The `advisories` feature implements
it.
"""

from collections.abc import Iterator
from typing import NamedTuple, Protocol

from controller.fleet.desired.effective import StateDeclaration, get_declared_versions
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from federation.state.state import FederationState
from souverix.v1 import artifact_pb2, plan_pb2

#: (component, version) pairs.
Versions = set[tuple[str, str]]


class ReviewedRelease(NamedTuple):
    """A release under review, and the domain whose policy and suppressions apply to it."""

    domain: str
    #: The artifact's resource name. The artifact might not be committed yet.
    artifact: str
    encoded_spec: bytes
    #: If true, only confirmed findings count, regardless of the supply policy.
    allow_incomplete_scan: bool = False

    @classmethod
    def from_spec(cls, domain: str, artifact: str, spec: artifact_pb2.ArtifactSpec) -> ReviewedRelease:
        """Creates a release from an artifact's name and spec."""
        return cls(domain, artifact, spec.SerializeToString(deterministic=True))

    @property
    def spec(self) -> artifact_pb2.ArtifactSpec:
        """A copy of the spec."""
        return artifact_pb2.ArtifactSpec.FromString(self.encoded_spec)


class ReleaseChange(NamedTuple):
    """An update to one component. `old` or `new` is None if no artifact describes that version."""

    component: str
    #: Empty if the component is not installed.
    from_version: str
    to_version: str
    old: ReviewedRelease | None
    new: ReviewedRelease | None


class ReleaseReview(Protocol):
    """Checks releases against this controller's advisory feeds."""

    async def rejection_reason(self, release: ReviewedRelease, state: FederationState | None = None) -> str:
        """Returns why its domain's severity limit rejects a release, or an empty string if the release passes.

        The limits are read from `state`, which defaults to the replica's.
        """

    async def compare(self, change: ReleaseChange) -> plan_pb2.VulnerabilityChange:
        """Returns the vulnerabilities that an update fixes and introduces. The node count is left unset."""


def requested_versions(declaration: StateDeclaration) -> Versions:
    """Returns the versions that a declaration requests."""
    return {(field.component, version) for field, version in get_declared_versions(declaration).items()}


def resolve_releases(
    supply_policy: SupplyPolicyEvaluator, domain: str, versions: Versions
) -> Iterator[ReviewedRelease]:
    """Yields every release that one of `versions` can resolve to in a domain."""
    for component, version in sorted(versions):
        for artifact in supply_policy.index.artifacts(domain, version, component):
            yield ReviewedRelease.from_spec(domain, artifact.name, artifact.write.body())
