"""The severity limit of the supply policy: the checks of `rules.py` for facts that newly name a release.

Only the writes of clients come here. So a feed changes nothing that is in force, and nothing that arrives by sync.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from controller.fleet.desired.release_review import (
    ReviewedRelease,
    requested_versions,
    resolve_releases,
)
from controller.fleet.facts import resource_name
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.admitted_content import specifies_software
from controller.fleet.supply.platforms import release_contents, select_sbom
from controller.fleet.supply.trust import effective_policy
from controller.rpc.rules.change import FactChange
from controller.rpc.rules.revision_checks import history_before
from federation.errors import SeverityLimitExceeded
from federation.events.aspects import POLICY
from souverix.internal.v1 import facts_pb2
from souverix.v1 import artifact_pb2, job_pb2, rollout_pb2


class ReviewNeeded(Exception):
    """A decision cannot wait for an SBOM. So its caller reviews these releases, and decides again."""

    def __init__(self, releases: list[ReviewedRelease]) -> None:
        super().__init__()
        self.releases = releases


def check_artifact(change: FactChange[artifact_pb2.ArtifactSpec]) -> None:
    """Refuses a new artifact, and keeps the SBOMs of one that is above the limit.

    An artifact without an SBOM can get one: to refuse that would only hide what nodes run.
    """
    if change.new is None or not _has_limit(change):
        return
    domain, subject, _ = change.key
    name = resource_name(domain, subject)
    if change.old is None:
        _check(change, [ReviewedRelease.of(domain, name, change.new)])
    elif _sboms_of(change.old) - _sboms_of(change.new):
        suffix = "; so its SBOM cannot be removed or replaced"
        _check(change, [ReviewedRelease.of(domain, name, change.old)], suffix)


def check_versions(change: FactChange[Any]) -> None:
    """Rejects a version that is new in an override or a policy. Rolling back to a stable revision is always allowed."""
    if change.new is None or not _has_limit(change):
        return
    supply_policy, domain = _supply_policy(change), change.key.domain
    # Each value of a conflict may be in effect somewhere.
    known = [each.body() for each in change.before.siblings(change.key) if change.old is not None]
    if change.key.aspect == POLICY:
        history = history_before(change)
        is_undo = isinstance(change.request, rollout_pb2.ControlRolloutRequest)
        known += (
            r.spec for r in history.revisions if r is history.stable or (is_undo and r.is_stable)
        )
    versions = requested_versions(supply_policy, domain, change.new)
    for each in known:
        versions -= requested_versions(supply_policy, domain, each)
    _check(change, resolve_releases(supply_policy, domain, versions))


def check_command(change: FactChange[facts_pb2.CommandFact | job_pb2.JobSpec]) -> None:
    """Rejects a new command or job that names a version."""
    if change.old is None and specifies_software(change.written.action) and _has_limit(change):
        supply_policy, domain = _supply_policy(change), change.key.domain
        versions = requested_versions(supply_policy, domain, change.written.action)
        _check(change, resolve_releases(supply_policy, domain, versions))


def _check(change: FactChange, releases: Iterable[ReviewedRelease], suffix: str = "") -> None:
    """Raises `ReviewNeeded`, or `SeverityLimitExceeded` with a message that ends in `suffix`."""
    unreviewed = []
    for release in releases:
        if release not in change.reviews:
            unreviewed.append(release)
        elif reason := change.reviews[release]:
            raise SeverityLimitExceeded(
                reason + suffix, domain=release.domain, artifact=release.artifact
            )
    if unreviewed:
        raise ReviewNeeded(unreviewed)


def _sboms_of(spec: artifact_pb2.ArtifactSpec) -> set[bytes]:
    """Returns whole references: one with other chunks or another size may be unreadable."""
    sboms = (select_sbom(spec, content) for content in release_contents(spec))
    return {each.SerializeToString(deterministic=True) for each in sboms if each.digest}


def _has_limit(change: FactChange) -> bool:
    domain = change.key.domain
    return change.once(
        (_has_limit, domain), lambda: bool(effective_policy(change.after, domain).severity_limit)
    )


def _supply_policy(change: FactChange) -> AdmissionPolicy:
    return change.once(_supply_policy, lambda: AdmissionPolicy(change.after, change.after.wall_ms))
