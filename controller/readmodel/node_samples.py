"""Selects representative nodes, so that validating a policy write does not have to read the whole fleet."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import lru_cache
from typing import Final

import numpy as np

from controller.fleet.desired.effective import PolicyAtRevision
from controller.fleet.state_view import exists, find_node_placement
from controller.fleet.twin.domain import nodes_in
from controller.fleet.twin.node import find_node
from controller.readmodel.columns import CachedPredicate, Interner
from controller.readmodel.live_columns import LiveColumns
from federation.state import name_collisions
from federation.state.scan import StateScan
from federation.state.state import FederationState

#: Number of tag predicates to cache. Each uses one byte per distinct tag set in the fleet.
PREDICATE_CACHE_SIZE: Final = 128


def sample_policy_nodes(
    policy: PolicyAtRevision, domains: Collection[str], state: FederationState, live: LiveColumns
) -> Iterator[tuple[str, str]]:
    """Yields (domain, subject) for one node from each class of nodes that a policy may apply to.

    Nodes are equivalent if they have the same domain and declared policy, and either both or neither match the policy's
    tags. Nodes with outdated rows are always included, so callers must check whether the policy applies.

    Args:
        policy: The policy that is being validated.
        domains: The domains to sample.
        state: The replicated state, which is scanned in full if the columns are not loaded yet.
        live: The node columns, which are used to find equivalent nodes.
    """
    outdated_subjects = live.outdated_subjects()
    if outdated_subjects is None:
        yield from (
            (domain, located_node.subject)
            for domain in domains
            for located_node in nodes_in(state, domain)
        )
        return
    columns = live.columns
    is_current = columns.in_domains(set(domains))
    is_current[
        columns.ids.find_rows(
            [node_subject.partition("/")[2] for node_subject in outdated_subjects]
        )
    ] = False
    rows = np.flatnonzero(is_current)
    tagged = _has_all_tags(frozenset(policy.spec.tags)).evaluate(columns.values["tags"])
    has_tags = tagged[columns.column("tags", rows)]
    policy_names = Interner("")
    codes = np.array([policy_names.code(name) for name, _ in columns.values["declared"].values])
    declared_policies = codes[columns.column("declared", rows)]
    can_apply = has_tags | (declared_policies == policy_names.code(policy.policy))
    classes = (
        columns.column("domain", rows) * np.int64(len(policy_names)) + declared_policies
    ) * 2 + has_tags
    rows, classes = rows[can_apply], classes[can_apply]
    state_view = StateScan(state)
    for subject in (
        *columns.subjects(rows[np.unique(classes, return_index=True)[1]]),
        *outdated_subjects,
    ):
        located_node = find_node(state_view, subject)
        if located_node is not None and located_node.placement.domain in domains:
            yield located_node.placement.domain, subject
    yield from (node for node in _collision_losers(state_view) if node[0] in domains)


def _collision_losers(state_view: StateScan) -> Iterator[tuple[str, str]]:
    """Yields (domain, subject) for nodes that lost a name collision. These nodes have no rows."""
    for domain, collision in state_view.state.iter_subjects_in_all_domains(
        name_collisions.COLLECTION
    ):
        subject = collision.partition("/")[2]
        placement = find_node_placement(state_view, subject, lived_in=domain)
        if placement is not None and exists(state_view, placement.domain, subject):
            yield placement.domain, subject


@lru_cache(PREDICATE_CACHE_SIZE)
def _has_all_tags(tags: frozenset[str]) -> CachedPredicate[tuple[str, ...]]:
    return CachedPredicate(tags.issubset)
