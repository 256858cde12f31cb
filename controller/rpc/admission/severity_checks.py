"""Admission checks that enforce the supply policy's vulnerability severity limit on newly referenced releases.

Only client writes are checked, so a feed update never affects active releases or changes that arrive by sync.
"""

from collections.abc import Iterable
from typing import Any

from controller.fleet.desired.release_review import ReviewedRelease, requested_versions, resolve_releases
from controller.fleet.state_view import get_resource_name
from controller.fleet.supply.platforms import release_contents, select_sbom
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.trust import effective_policy, has_severity_limit
from controller.rpc.admission.change import RecordChange
from controller.rpc.admission.revision_checks import history_before
from federation.errors import SeverityLimitExceeded
from federation.events.aspects import POLICY
from souverix.v1 import artifact_pb2, rollout_pb2


class ReviewNeeded(Exception):
    """Raised when releases need a vulnerability review. The caller must review them and then retry the write."""

    def __init__(self, releases: list[ReviewedRelease]) -> None:
        super().__init__()
        self.releases = releases


def check_artifact(change: RecordChange[artifact_pb2.ArtifactSpec]) -> None:
    """Rejects creating an artifact that exceeds the severity limit, or removing an SBOM from such an artifact.

    Adding an SBOM to an existing artifact is always allowed. Rejecting it would only hide the vulnerabilities.
    """
    if change.new is None or not _has_severity_limit(change):
        return
    domain, subject, _ = change.key
    name = get_resource_name(domain, subject)
    if change.old is None:
        _check_releases(change, [ReviewedRelease.from_spec(domain, name, change.new)])
    elif _sbom_references(change.old) - _sbom_references(change.new):
        suffix = "; the artifact's SBOM therefore cannot be removed or replaced"
        # Replacing an SBOM that cannot be matched hides no findings.
        release = ReviewedRelease.from_spec(domain, name, change.old)
        _check_releases(change, [release._replace(allow_incomplete_scan=True)], suffix)


def check_versions(change: RecordChange[Any]) -> None:
    """Rejects a version added to an override or policy if it exceeds the severity limit.

    Rolling back to a stable revision is always allowed.
    """
    if change.new is None or not _has_severity_limit(change):
        return
    supply_policy, domain = _supply_policy(change), change.key.domain
    # Any of the conflicting values may be in effect somewhere.
    existing_specs = [sibling.body() for sibling in change.before.siblings(change.key) if change.old is not None]
    if change.key.aspect == POLICY:
        history = history_before(change)
        is_undo = isinstance(change.request, rollout_pb2.ControlRolloutRequest)
        existing_specs += (
            revision.spec
            for revision in history.revisions
            if revision is history.stable or (is_undo and revision.is_stable)
        )
    versions = requested_versions(change.new)
    for spec in existing_specs:
        versions -= requested_versions(spec)
    _check_releases(change, resolve_releases(supply_policy, domain, versions))


def _check_releases(change: RecordChange, releases: Iterable[ReviewedRelease], suffix: str = "") -> None:
    """Raises `SeverityLimitExceeded` if a release failed its vulnerability review, appending `suffix` to the message.

    Raises `ReviewNeeded` if any release has not been reviewed yet.
    """
    unreviewed = []
    for release in releases:
        if release not in change.reviews:
            unreviewed.append(release)
        elif reason := change.reviews[release]:
            raise SeverityLimitExceeded(reason + suffix, domain=release.domain, artifact=release.artifact)
    if unreviewed:
        raise ReviewNeeded(unreviewed)


def _sbom_references(spec: artifact_pb2.ArtifactSpec) -> set[bytes]:
    """Returns an artifact's serialized SBOM references.

    Comparing digests is not enough, because changing the chunks or size could make an SBOM unreadable.
    """
    sboms = (select_sbom(spec, content) for content in release_contents(spec))
    return {sbom.SerializeToString(deterministic=True) for sbom in sboms if sbom.digest}


def _has_severity_limit(change: RecordChange) -> bool:
    domain = change.key.domain
    return change.memoize(
        (_has_severity_limit, domain), lambda: has_severity_limit(effective_policy(change.after, domain))
    )


def _supply_policy(change: RecordChange) -> SupplyPolicyEvaluator:
    return change.memoize(_supply_policy, lambda: SupplyPolicyEvaluator(change.after, change.after.wall_ms))
