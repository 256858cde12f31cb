"""Picks a few nodes that stand for all nodes of some domains, so that a check of a write reads no whole fleet."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import lru_cache
from typing import Final

import numpy as np

from controller.fleet.desired.effective import PolicyAtRevision
from controller.fleet.facts import exists, home_of
from controller.fleet.twin.domain import nodes_in
from controller.fleet.twin.node import find_node
from controller.readmodel.columns import CachedPredicate, Interner
from controller.readmodel.live_columns import LiveColumns
from federation.state import names
from federation.state.scan import StateScan
from federation.state.state import FederationState

#: Sets of tags whose matches are cached. Each takes a byte for each distinct set of tags that nodes have.
PREDICATE_CACHE_SIZE: Final = 128


def samples_for(
    policy: PolicyAtRevision, domains: Collection[str], state: FederationState, live: LiveColumns
) -> Iterator[tuple[str, str]]:
    """Yields domain and subject of nodes that stand for all those to which a policy can apply.

    Nodes are alike if they have the same domain and named policy, and agree in having the policy's tags.
    The samples also include each node whose row may be outdated, so callers must check whether the policy applies.
    """
    outdated = live.outdated()
    if outdated is None:
        yield from (
            (domain, node_at.subject) for domain in domains for node_at in nodes_in(state, domain)
        )
        return
    columns = live.columns
    is_current = columns.in_domains(set(domains))
    is_current[columns.ids.rows_of([each.partition("/")[2] for each in outdated])] = False
    rows = np.flatnonzero(is_current)
    tagged = _has_all_tags(frozenset(policy.spec.tags)).where(columns.values["tags"])
    has_tags = tagged[columns.column("tags", rows)]
    named = Interner("")
    codes = np.array([named.code(name) for name, _ in columns.values["declared"].values])
    named_policies = codes[columns.column("declared", rows)]
    can_apply = has_tags | (named_policies == named.code(policy.policy))
    kinds = (columns.column("domain", rows) * np.int64(len(named)) + named_policies) * 2 + has_tags
    rows, kinds = rows[can_apply], kinds[can_apply]
    facts = StateScan(state)
    for subject in (*columns.subjects(rows[np.unique(kinds, return_index=True)[1]]), *outdated):
        node_at = find_node(facts, subject)
        if node_at is not None and node_at.home.domain in domains:
            yield node_at.home.domain, subject
    yield from (node for node in _clash_losers(facts) if node[0] in domains)


def _clash_losers(facts: StateScan) -> Iterator[tuple[str, str]]:
    """Yields domain and subject of the nodes that have lost their id. They have no rows."""
    for domain, clash in facts.state.subjects_everywhere(names.COLLECTION):
        subject = clash.partition("/")[2]
        home = home_of(facts, subject, lived_in=domain)
        if home is not None and exists(facts, home.domain, subject):
            yield home.domain, subject


@lru_cache(PREDICATE_CACHE_SIZE)
def _has_all_tags(tags: frozenset[str]) -> CachedPredicate[tuple[str, ...]]:
    return CachedPredicate(tags.issubset)
