"""The severity limit of the supply policy: the checks of `rules.py` for facts that newly name a release.

Only the writes of clients come here. So a feed changes nothing that is in force, and nothing that arrives by sync.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from controller.fleet.facts import resource_name
from controller.fleet.rollout.release_review import ReviewedRelease, releases_of, versions_named
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.admitted_content import names_software
from controller.fleet.supply.platforms import contents_of, sbom_for
from controller.fleet.supply.trust import effective_policy
from controller.fleet.twin.effective import component_type_of
from controller.rpc.facts.change import FactChange
from federation.errors import AboveSeverityLimit
from federation.state.scan import Scan
from souverix.internal.v1 import facts_pb2
from souverix.v1 import artifact_pb2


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
    """Refuses a version that is new in a desired state, a policy or a rollout."""
    if change.new is None or not _has_limit(change):
        return
    supply_policy, (domain, subject, _) = _supply_policy(change), change.key
    own = component_type_of(change.after, domain, subject) if subject.startswith("nodes/") else ""
    versions = versions_named(supply_policy, domain, change.new, own)
    # Each value of a conflict may be in force somewhere.
    for earlier in change.before.siblings(change.key) if change.old is not None else ():
        versions -= versions_named(supply_policy, domain, earlier.body(), own)
    _check(change, releases_of(supply_policy, domain, versions))


def check_command(change: FactChange[facts_pb2.CommandFact]) -> None:
    """Refuses a new command that names a version."""
    command, domain = change.written, change.key.domain
    if change.old is None and names_software(command.action) and _has_limit(change):
        supply_policy, facts = _supply_policy(change), Scan(change.after.state)
        for own in sorted({component_type_of(facts, domain, f"nodes/{n}") for n in command.nodes}):
            versions = versions_named(supply_policy, domain, command.action, own)
            _check(change, releases_of(supply_policy, domain, versions))


def _check(change: FactChange, releases: Iterable[ReviewedRelease], suffix: str = "") -> None:
    """Raises `ReviewNeeded`, or `AboveSeverityLimit` with a message that ends in `suffix`."""
    unreviewed = []
    for release in releases:
        if release not in change.reviews:
            unreviewed.append(release)
        elif reason := change.reviews[release]:
            raise AboveSeverityLimit(
                reason + suffix, domain=release.domain, artifact=release.artifact
            )
    if unreviewed:
        raise ReviewNeeded(unreviewed)


def _sboms_of(spec: artifact_pb2.ArtifactSpec) -> set[bytes]:
    """Returns whole references: one with other chunks or another size may be unreadable."""
    sboms = (sbom_for(spec, content) for content in contents_of(spec))
    return {each.SerializeToString(deterministic=True) for each in sboms if each.digest}


def _has_limit(change: FactChange) -> bool:
    domain = change.key.domain
    return change.once(
        (_has_limit, domain), lambda: bool(effective_policy(change.after, domain).severity_limit)
    )


def _supply_policy(change: FactChange) -> AdmissionPolicy:
    return change.once(_supply_policy, lambda: AdmissionPolicy(change.after, change.after.wall_ms))
