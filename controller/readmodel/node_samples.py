"""Selects representative nodes, so that validating a write does not have to read the whole fleet."""

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache, partial
from itertools import chain, islice
from typing import Final

import numpy as np

from controller.errors.exceptions import NodeIndexBehind
from controller.fleet.desired.effective import PolicyAtRevision
from controller.fleet.state_view import exists, find_node_placement
from controller.fleet.twin.node import find_node
from controller.readmodel.columns import CachedPredicate, NodeColumns
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.row_groups import Rows
from federation.state import name_collisions
from federation.state.scan import StateScan
from federation.state.state import FederationState

#: Number of tag predicates to cache. Each uses one byte per distinct tag set in the fleet.
PREDICATE_CACHE_SIZE: Final = 128

#: Maximum number of nodes that a write reads because the columns do not describe them. They block the event loop.
MAX_UNINDEXED_NODES = 5_000


def sample_nodes(
    state: FederationState,
    live: LiveColumns,
    domains: Collection[str],
    select_rows: Callable[[NodeColumns, Rows], Iterable[int]],
    *,
    include_observed: bool,
) -> Iterator[tuple[str, str]]:
    """Yields (domain, subject) for the nodes in selected rows, and for all nodes that no row describes.

    Args:
        state: The replicated state.
        live: The node columns.
        domains: The domains to sample.
        select_rows: Selects from the given rows. It must use only columns that come from a node's own records.
        include_observed: Whether the caller depends on reports, link states or assignments.

    Raises:
        NodeIndexBehind: If more than `MAX_UNINDEXED_NODES` nodes would have to be read.
    """
    columns, domains, state_view = live.columns, set(domains), StateScan(state)
    unindexed = list(islice(live.iter_unindexed(domains, include_observed=include_observed), MAX_UNINDEXED_NODES + 1))
    if len(unindexed) > MAX_UNINDEXED_NODES:
        raise NodeIndexBehind
    is_indexed = columns.in_domains(domains)
    is_indexed[columns.ids.find_rows([subject.partition("/")[2] for subject in unindexed])] = False
    rows = select_rows(columns, np.flatnonzero(is_indexed))
    selected = (f"nodes/{columns.ids.get_id(row)}" for row in rows)
    for subject in chain(sorted(set(unindexed)), selected):
        located_node = find_node(state_view, subject)
        if located_node is not None and located_node.placement.domain in domains:
            yield located_node.placement.domain, subject
    yield from (node for node in _collision_losers(state_view) if node[0] in domains)


def sample_policy_nodes(
    policy: PolicyAtRevision, domains: Collection[str], state: FederationState, live: LiveColumns
) -> Iterator[tuple[str, str]]:
    """Yields (domain, subject) for one node in each domain that a policy selects by its tags.

    Nodes that are not indexed are always included, so callers must check whether the policy applies.

    Args:
        policy: The policy that is being validated.
        domains: The domains to sample.
        state: The replicated state.
        live: The node columns, which are used to find equivalent nodes.

    Raises:
        NodeIndexBehind: See `sample_nodes`.
    """
    select_rows = partial(_select_policy_rows, policy)
    return sample_nodes(state, live, domains, select_rows, include_observed=False)


def _select_policy_rows(policy: PolicyAtRevision, columns: NodeColumns, rows: Rows) -> Iterator[int]:
    tagged = _has_all_tags(frozenset(policy.spec.tags)).evaluate(columns.values["tags"])
    rows = rows[tagged[columns.column("tags", rows)]]
    yield from rows[np.unique(columns.column("domain", rows), return_index=True)[1]].tolist()


def _collision_losers(state_view: StateScan) -> Iterator[tuple[str, str]]:
    """Yields (domain, subject) for nodes that lost a name collision. These nodes have no rows."""
    for domain, collision in state_view.state.iter_subjects_in_all_domains(name_collisions.COLLECTION):
        subject = collision.partition("/")[2]
        placement = find_node_placement(state_view, subject, lived_in=domain)
        if placement is not None and exists(state_view, placement.domain, subject):
            yield placement.domain, subject


@lru_cache(PREDICATE_CACHE_SIZE)
def _has_all_tags(tags: frozenset[str]) -> CachedPredicate[tuple[str, ...]]:
    return CachedPredicate(tags.issubset)
