"""Compares the software that is declared for nodes before and after a write.

Software means the versions of components, and which components are added or removed, but not their configurations.
The admission policy is ignored, because a version that it holds back takes effect later without another write.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from controller.fleet.desired.effective import (
    EffectiveState,
    Level,
    PolicyAt,
    node_declaration,
    policies_along,
    policies_at,
    policies_of,
    versions_in,
)
from controller.fleet.domain_rules import path_to
from controller.fleet.drift_waivers import UPDATER_FIELD
from controller.fleet.facts import Facts
from controller.fleet.revisions.history import histories_along
from souverix.settings.applications import PURGED, REMOVALS


class Release(NamedTuple):
    """One version of one component, or its addition or removal."""

    component: str
    version: str
    #: Set in place of the version.
    updater: str = ""

    def __str__(self) -> str:
        """Returns what a node would get, for people."""
        if not self.updater:
            return f"version {self.version} of {self.component}"
        return f"{self.component} {self.updater if self.updater in REMOVALS else 'added'}"


class _PolicySoftware(NamedTuple):
    """What a policy contributes to the software of nodes."""

    domain: str
    policy: str
    releases: frozenset[Release]
    tags: frozenset[str]
    enforced: bool


def releases_in(level: Level) -> frozenset[Release]:
    """Returns the software that an override or a policy declares."""
    versions = (Release(field.component, version) for field, version in versions_in(level).items())
    updaters = (Release(name, "", e.updater) for name, e in level.components.items() if e.updater)
    return frozenset((*versions, *updaters))


def stable_along(facts: Facts, domain: str) -> list[PolicyAt]:
    """Like `policies_along`, but returns the stable revisions, which new, retagged and moved nodes get."""
    return policies_at((each, each.stable) for each in histories_along(facts, domain))


def written_along(facts: Facts, domain: str) -> list[PolicyAt]:
    """Like `policies_along`, but returns the policies as written, whether or not they are approved."""
    return [
        PolicyAt(owner, subject.partition("/")[2], spec)
        for owner in path_to(facts, domain)
        for subject, _, spec in policies_of(facts, owner)
    ]


def added_releases(
    before: Facts, after: Facts, subject: str, source: str, target: str
) -> set[Release]:
    """Returns the software that a write to a node brings it, under the current or the stable revisions.

    `source` and `target` are the node's domain before and after the write.
    """
    old, new = node_declaration(before, source, subject), node_declaration(after, target, subject)
    added: set[Release] = set()
    for along in (policies_along, stable_along):
        had, has = (
            releases_in(node.merge(node.select(along(after, node.domain)), None).desired)
            for node in (old, new)
        )
        added |= has - had
    return added


def may_change_versions(before: Sequence[PolicyAt], after: Sequence[PolicyAt]) -> bool:
    """Returns whether a change of the policies on a path could give any present or future node another version.

    This reads no nodes. The weakest policy may lose its versions, because that uncovers no others.
    """
    old, new = _software_of(before), _software_of(after)
    weakest = next((each for each in old if not each.enforced), None)
    if (
        weakest is None
        or any(each.updater in REMOVALS for each in weakest.releases)  # A removal hides versions.
        or [each.policy for each in old].count(weakest.policy) > 1
    ):
        return new != old
    return new not in (old, [each for each in old if each is not weakest])


def uncovered_purge(
    old: EffectiveState, new: EffectiveState, intended: Collection[str] = ()
) -> str:
    """Says which purge was overruled, and decides now; empty if none. It leaves out the `intended` resources."""
    for field, values in new.contributions.items():
        source, earlier = values[-1].source, old.contributions.get(field, ())
        if (
            field.name == UPDATER_FIELD
            and values[-1].value == PURGED
            and source not in intended
            and any((each.source, each.value) == (source, PURGED) for each in earlier)
            and earlier[-1].value != PURGED
        ):
            return (
                f"{source} would decide again, and delete the data of {field.component}; first declare `removed` "
                f"there, or `purged` in {earlier[-1].source}"
            )
    return ""


def _software_of(policies: Sequence[PolicyAt]) -> list[_PolicySoftware]:
    """Returns the policies that declare software, and those that hide one of them by having its ID."""
    found: list[_PolicySoftware] = []
    for policy in policies:
        spec, releases = policy.spec, releases_in(policy.spec)
        if releases or any(each.policy == policy.policy for each in found):
            found.append(
                _PolicySoftware(
                    policy.domain, policy.policy, releases, frozenset(spec.tags), spec.enforced
                )
            )
    return found
