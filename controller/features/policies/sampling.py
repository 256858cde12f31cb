"""Samples the nodes that a plan reads, so that planning stays fast on a large and diverse fleet.

The read model shows which nodes a policy can select, and which nodes are equivalent because they have the same inputs.
A plan reads one node from each group of equivalent nodes, up to a limit.
"""

import asyncio
from collections.abc import Callable, Collection, Hashable
from typing import Any, Final

import numpy as np

from controller.features.policies.policy_sets import PolicySet
from controller.features.rollouts.nodes import parse_policy_status
from controller.features.rollouts.waves import Rows
from controller.fleet.desired.effective import PolicyAtRevision
from controller.fleet.domain_rules import path_to
from controller.fleet.revisions.history import PolicyHistory
from controller.readmodel.columns import CachedPredicate, Column, Interner
from controller.readmodel.drift_cache import UNCACHEABLE
from controller.readmodel.live_columns import LiveColumns
from federation.events.aspects import SUPPLY_POLICY
from federation.events.identifiers import Key
from federation.state.state import FederationState

#: Maximum number of node IDs that a plan lists as examples of one finding.
MAX_EXAMPLE_NODES: Final = 20

#: An odd multiplier with well-mixed bits, for hashing columns.
_HASH_MULTIPLIER: Final = np.uint64(0x9E3779B97F4A7C15)


class NodeSampler:
    """Samples the nodes in the subtree of `domain`. The read model is not trusted for the nodes in `changed_ids`."""

    def __init__(
        self, state: FederationState, nodes: LiveColumns, domain: str, changed_ids: Collection[str] = ()
    ) -> None:
        self._state, self._nodes, self._columns = state, nodes, nodes.columns
        self._domains = state.authority.list_subtree(domain)
        self._is_outdated = nodes.find_outdated_rows()
        self._is_outdated[self._columns.ids.find_rows(changed_ids)] = True
        #: The candidates.
        self.rows = np.flatnonzero(self._columns.in_domains(set(self._domains)))

    def components(self) -> set[str]:
        """Returns the names of the components that are installed on any candidate."""
        codes = np.unique(self._columns.column("installed", self.rows)).tolist()
        installed_values = self._columns.values["installed"].values
        return {item.component for code in codes for item in installed_values[code]}

    async def sample_groups(self, edits: Collection[PolicySet], limit: int) -> list[Rows]:
        """Returns at most `limit` groups of nodes that are equivalent under the stored policies and `edits`.

        The result starts with one group for each combination of installed versions, so that the plan detects a
        downgrade even if it affects only a few nodes. The remaining groups follow, largest first.
        """
        inputs = self._columns.column("inputs", self.rows)
        installed_codes = self._columns.column("installed", self.rows)
        tag_sets = [*(edit.tags for edit in edits), *map(self._nodes.domain_inputs.selector_tags, self._domains)]
        tags = set[str]().union(*tag_sets)
        owners = set[str]().union(*(edit.domains for edit in edits))
        contexts = {domain: self._get_domain_key(domain, owners) for domain in self._domains}

        hashes = inputs.view(np.uint64)[::2] * _HASH_MULTIPLIER
        selector = self._classify("tags", lambda node_tags: frozenset(tags.intersection(node_tags)))
        for codes in (self._classify("domain", contexts.get), selector):
            hashes = (hashes + codes) * _HASH_MULTIPLIER
        needs_own_group = (inputs == UNCACHEABLE) | self._is_outdated[self.rows]
        hashes[needs_own_group] = self.rows[needs_own_group]
        return await asyncio.to_thread(_choose_groups, self.rows, hashes, installed_codes, limit)

    def _get_domain_key(self, domain: str, owners: Collection[str]) -> Hashable:
        """Returns a key that is equal for domains with the same policies, releases and vulnerability rules."""
        declaring_domains = (
            ancestor
            for ancestor in path_to(self._state, domain)
            if ancestor in owners
            or self._state.winner(Key(ancestor, f"domains/{ancestor}", SUPPLY_POLICY))
            or any(self._state.iter_subjects(ancestor, "vex-documents"))
            or any(self._state.iter_subjects(ancestor, "exemptions"))
        )
        return self._nodes.domain_inputs.get(domain).policies, *declaring_domains

    def _where(self, column: str, predicate: Callable[[Any], bool]) -> Column:
        """Returns a mask of the nodes whose value in `column` satisfies `predicate`."""
        by_code = CachedPredicate(predicate).evaluate(self._columns.values[column])
        return by_code.take(self._columns.column(column))

    def _classify(self, column: str, key: Callable[[Any], Hashable]) -> Column:
        """Returns a group number for each candidate node. Nodes are in the same group if `key` returns equal results
        for their `column` values.
        """
        values, codes = self._columns.values[column].values, self._columns.column(column, self.rows)
        used_codes = np.flatnonzero(np.bincount(codes))
        keys = (key(values[code]) for code in used_codes.tolist())
        by_code = np.zeros(len(values), np.uint64)
        by_code[used_codes] = np.fromiter(map(Interner[Hashable](None).code, keys), np.uint64)
        return by_code.take(codes)


class CandidateNodes(NodeSampler):
    """The nodes that a policy may select before or after an edit. `edited_policy` is None for a deletion."""

    def __init__(
        self, state: FederationState, nodes: LiveColumns, history: PolicyHistory, edited_policy: PolicyAtRevision | None
    ) -> None:
        super().__init__(state, nodes, history.owner)
        encoded_name = history.name.encode()

        def has_status(statuses: bytes) -> bool:
            # The name appears literally, so most values need no decoding.
            return encoded_name in statuses and parse_policy_status(statuses, history.name) is not None

        # A node can still pin a revision that has been pruned from the history.
        is_selected = self._is_outdated | self._where("policy_statuses", has_status)
        specs = [revision.spec for revision in history.revisions if not revision.is_deletion]
        specs += [edited_policy.spec] if edited_policy else []
        for tags in {frozenset(spec.tags) for spec in specs}:
            is_selected |= self._where("tags", tags.issubset)

        self.subtree_node_count = len(self.rows)
        self.rows = self.rows[is_selected[self.rows]]


def _choose_groups(rows: Rows, hashes: Column, installed_codes: Column, limit: int) -> list[Rows]:
    """Groups rows by hash and returns up to `limit` groups: one for each set of installed versions, then the
    largest remaining groups.
    """
    if not len(rows):
        return []
    order = np.argsort(hashes)
    sorted_hashes = hashes[order]
    group_starts = np.flatnonzero(np.r_[True, sorted_hashes[1:] != sorted_hashes[:-1]])
    sizes = np.diff(group_starts, append=len(rows))
    by_size = np.argsort(-sizes, kind="stable")
    first_per_version_set = np.sort(np.unique(installed_codes[order[group_starts[by_size]]], return_index=True)[1])
    chosen_groups = np.r_[by_size[first_per_version_set], np.delete(by_size, first_per_version_set)][:limit]
    return [
        np.sort(rows[order[group_starts[group_index] : group_starts[group_index] + sizes[group_index]]])
        for group_index in chosen_groups.tolist()
    ]
