"""Which software is declared for nodes, in forms that can be compared before and after a write.

Software is the version of a node and of its components. Configurations are not. The admission policy is ignored: a
version that it holds back takes effect later, without another write.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from controller.fleet.facts import Facts
from controller.fleet.twin.drift_waivers import VERSION_FIELD
from controller.fleet.twin.effective import (
    Level,
    PolicyAt,
    component_type_of,
    declared_state,
    versions_in,
)


class Release(NamedTuple):
    """One version of one component."""

    #: Empty: the node's own component, if it is not known which one that is.
    component: str
    version: str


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
    return frozenset(Release(*each) for each in versions.items())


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
        or weakest.policy in laid.policies
        or [layer.policy for layer in old].count(weakest.policy) > 1
    ):
        return new != old
    return new not in (old, [layer for layer in old if layer is not weakest])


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
                if each.path[1:] == [VERSION_FIELD]
                and laid.lowest_rank is not None
                and (each.seen_rank >= laid.lowest_rank or each.time_ms > laid.lowest_rank)
            )
            layers.append(
                _PolicyLayer(
                    policy.domain, policy.policy, releases, tags, policy.spec.enforced, ranks
                )
            )
    return layers
