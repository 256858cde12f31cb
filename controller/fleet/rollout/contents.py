"""What the names in a rollout's target stand for: the digests of its releases and of its policy.

A revision records them. So the last wave gets what the first one has tested, or waits.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence

from controller.fleet.facts import Facts, exists
from controller.fleet.layers.ranks import reach_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.missing_content import (
    describe_missing,
    missing_content,
    upload_command,
)
from controller.fleet.supply.release_index import ReleaseIndex
from controller.fleet.twin.domain_rules import path_to
from controller.fleet.twin.effective import GovernedField, versions_in
from federation.events.aspects import POLICY
from souverix.v1 import artifact_pb2, policy_pb2, rollout_pb2

Contents = Sequence[rollout_pb2.RolloutContent]

_NEXT_STEP = "declare the target again, which makes a new revision"


def contents_of(facts: Facts, owner: str, spec: rollout_pb2.RolloutSpec) -> Contents:
    """Returns the present digests of the content that the target of a rollout names."""
    digests = dict(_releases(AdmissionPolicy(facts, 0), owner, spec))
    if spec.target.policy:
        digests[_policy_name(spec)] = set(_policies(facts, reach_of(facts, owner), spec))
    return [
        rollout_pb2.RolloutContent(name=n, digests=sorted(d)) for n, d in sorted(digests.items())
    ]


def why_changed(
    facts: Facts, domain: str, spec: rollout_pb2.RolloutSpec, recorded: Contents, owner: str
) -> str:
    """Returns what stands for something else in a domain than a revision has recorded, for people; empty if nothing."""
    digests = {each.name: set(each.digests) for each in recorded}
    if (of_policy := digests.get(_policy_name(spec))) is not None:
        nearest = list(_policies(facts, path_to(facts, domain), spec))[-1:]
        if not of_policy.issuperset(nearest):
            return f"{_policy_name(spec)} has changed since this revision; {_NEXT_STEP}"
    # The release of a version never changes (decision 136). But a version that was only a name can get one.
    for name, present in _releases(AdmissionPolicy(facts, 0), owner, spec) if recorded else ():
        if present and digests.get(name) == set():
            return f"{name} has got an artifact since this revision; {_NEXT_STEP}"
    return ""


def why_missing(
    facts: Facts, domain: str, spec: rollout_pb2.RolloutSpec, recorded: Contents
) -> str:
    """Returns which release a domain cannot give its nodes yet, for people; empty if there is none."""
    digests = {each.name: set(each.digests) for each in recorded}
    supply_policy = AdmissionPolicy(facts, 0)
    for field, version in versions_in(spec.target).items():
        if not (wanted := digests.get(_release_name(field, version))):
            continue
        if wanted.isdisjoint(_digests(supply_policy, domain, field, version)):
            return f"domain {domain} has no artifact of {_release_name(field, version)}"
        if supply_policy.mode(domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE:
            coverage = supply_policy.coverage(domain, version, field.component)
            if not coverage.is_verified:
                return coverage.message
    return why_payload_lost(facts, supply_policy.index, domain, spec)


def why_payload_lost(
    facts: Facts, index: ReleaseIndex, domain: str, spec: rollout_pb2.RolloutSpec
) -> str:
    """Returns which payload a domain needs for a rollout and must be uploaded again; empty if there is none."""
    for field, version in versions_in(spec.target).items():
        for artifact in index.artifacts(domain, version, field.component):
            name = (artifact.claim.domain, artifact.subject)
            if payloads := [each for each in missing_content(facts, *name) if each.payload]:
                return f"{describe_missing(*name, payloads)}: {upload_command(*name)}"
    return ""


def _releases(
    supply_policy: AdmissionPolicy, domain: str, spec: rollout_pb2.RolloutSpec
) -> Iterator[tuple[str, set[str]]]:
    for field, version in versions_in(spec.target).items():
        yield _release_name(field, version), _digests(supply_policy, domain, field, version)


def _digests(
    supply_policy: AdmissionPolicy, domain: str, field: GovernedField, version: str
) -> set[str]:
    artifacts = supply_policy.index.artifacts(domain, version, field.component)
    return {each.claim.digest for each in artifacts}


def _policies(facts: Facts, domains: Iterable[str], spec: rollout_pb2.RolloutSpec) -> Iterator[str]:
    """Yields the digests of the policies with the id that a rollout names. They cover what reaches nodes."""
    subject = f"policies/{spec.target.policy}"
    for domain in domains:
        policy = POLICY.read(facts, domain, subject)
        if policy is not None and exists(facts, domain, subject):
            content = policy_pb2.PolicySpec(
                target_version=policy.target_version,
                configuration=policy.configuration,
                components=policy.components,
                configuration_mode=policy.configuration_mode,
            )
            digest = hashlib.sha256(content.SerializeToString(deterministic=True))
            yield f"sha256:{digest.hexdigest()}"


def _release_name(field: GovernedField, version: str) -> str:
    return f"version {version} of {field.component}" if field.component else f"version {version}"


def _policy_name(spec: rollout_pb2.RolloutSpec) -> str:
    return f"policy {spec.target.policy}"
