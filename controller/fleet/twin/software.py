"""Which software is declared for nodes, in forms that can be compared before and after a write.

Software is the version of a node and of its components, and which components are added or removed. Configurations are
not. The admission policy is ignored: a version that it holds back takes effect later, without another write.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from controller.fleet.facts import Facts
from controller.fleet.twin.drift_waivers import UPDATER_FIELD, VERSION_FIELD
from controller.fleet.twin.effective import (
    EffectiveState,
    Level,
    PolicyAt,
    component_type_of,
    declared_state,
    versions_in,
)
from souverix.settings.applications import PURGED, REMOVALS


class Release(NamedTuple):
    """One version of one component, or its addition or removal."""

    #: Empty: the node's own component, if it is not known which one that is.
    component: str
    version: str
    #: Set in place of the version.
    updater: str = ""

    def __str__(self) -> str:
        """Returns what a node would get, for people."""
        if not self.updater:
            return f"version {self.version}"
        return f"{self.component} {self.updater if self.updater in REMOVALS else 'added'}"


class Laid(NamedTuple):
    """What rollouts have laid on the nodes of some domains."""

    #: The lowest rank of an attempt. None: there is none.
    lowest_rank: int | None = None
    #: The ids of the policies that nodes with attempts name.
    policies: frozenset[str] = frozenset()


class _PolicyLayer(NamedTuple):
    """What a policy contributes to the versions of nodes."""

    domain: str
    policy: str
    releases: frozenset[Release]
    tags: frozenset[str]
    enforced: bool
    #: The ranks with which its versions can beat a layer: component, seen rank and time.
    ranks: frozenset[tuple[str, int, int]]


def releases_in(level: Level, own_component: str = "") -> frozenset[Release]:
    """Returns the versions that a desired state or a policy declares. If it also names a node's own component, the
    version under that name counts.
    """
    versions = {field.component or own_component: v for field, v in versions_in(level).items()}
    updaters = (Release(name, "", e.updater) for name, e in level.components.items() if e.updater)
    return frozenset(Release(*each) for each in versions.items()).union(updaters)


def releases_of(facts: Facts, domain: str, subject: str) -> frozenset[Release]:
    """Returns the versions that a node, its policies and its layers declare for it."""
    desired = declared_state(facts, domain, subject)
    return releases_in(desired, component_type_of(facts, domain, subject))


def may_change_versions(before: Sequence[PolicyAt], after: Sequence[PolicyAt], laid: Laid) -> bool:
    """Tells whether any node, also a later one, could get another version if the policies on a path change.

    It reads no node, so its cost does not grow with the fleet. The weakest policy can lose its versions, because no
    other version takes their place, unless a layer is below them or has brought them.
    """
    old, new = _policy_layers(before, laid), _policy_layers(after, laid)
    weakest = next((layer for layer in old if not layer.enforced), None)
    if (
        weakest is None
        or weakest.ranks
        or any(each.updater in REMOVALS for each in weakest.releases)  # It hides versions.
        or weakest.policy in laid.policies
        or [layer.policy for layer in old].count(weakest.policy) > 1
    ):
        return new != old
    return new not in (old, [layer for layer in old if layer is not weakest])


def uncovered_purge(
    old: EffectiveState, new: EffectiveState, intended: Collection[str] = ()
) -> str:
    """Says which purge was overruled, and decides now; empty if none. It leaves out the `intended` resources."""
    for field, steps in new.steps.items():
        source, earlier = steps[-1].source, old.steps.get(field, ())
        if (
            field.name == UPDATER_FIELD
            and steps[-1].value == PURGED
            and source not in intended
            and any((each.source, each.value) == (source, PURGED) for each in earlier)
            and earlier[-1].value != PURGED
        ):
            return (
                f"{source} would decide again, and delete the data of {field.component}; first declare `removed` "
                f"there, or `purged` in {earlier[-1].source}"
            )
    return ""


def _policy_layers(policies: Sequence[PolicyAt], laid: Laid) -> list[_PolicyLayer]:
    """Returns the policies that have versions, and those that hide one of these by their id, in order."""
    layers: list[_PolicyLayer] = []
    for policy in policies:
        releases = releases_in(policy.spec)
        if releases or any(layer.policy == policy.policy for layer in layers):
            tags = frozenset(policy.spec.tags)
            ranks = frozenset(
                (each.path[0], each.seen_rank, each.time_ms)
                for each in policy.ranks
                if each.path[1:] in ([VERSION_FIELD], [UPDATER_FIELD])
                and laid.lowest_rank is not None
                and (each.seen_rank >= laid.lowest_rank or each.time_ms > laid.lowest_rank)
            )
            layers.append(
                _PolicyLayer(
                    policy.domain, policy.policy, releases, tags, policy.spec.enforced, ranks
                )
            )
    return layers
