"""Chooses the nodes that a plan reads, so that its cost does not depend on how diverse the fleet is.

The read model tells which nodes a policy can select, and which nodes are equal. A plan reads one node from each group
of equal nodes, up to a limit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Hashable
from itertools import chain
from typing import Any, Final

import numpy as np

from controller.features.rollouts.nodes import standing_in
from controller.features.rollouts.waves import Rows
from controller.fleet.desired.effective import PolicyAtRevision
from controller.fleet.domain_rules import path_to
from controller.fleet.revisions.history import PolicyHistory
from controller.readmodel.columns import CachedPredicate, Column, Interner
from controller.readmodel.drift_cache import UNSHARED
from controller.readmodel.live_columns import LiveColumns
from federation.events.aspects import SUPPLY_POLICY
from federation.events.identifiers import Key
from federation.state.state import FederationState

#: An odd multiplier with well-mixed bits, for hashing columns.
_MIXER: Final = np.uint64(0x9E3779B97F4A7C15)


class Candidates:
    """The nodes that a policy may select before or after an edit. `written` is None for a deletion."""

    def __init__(
        self,
        state: FederationState,
        nodes: LiveColumns,
        history: PolicyHistory,
        written: PolicyAtRevision | None,
    ) -> None:
        self._state, self._nodes, self._columns = state, nodes, nodes.columns
        self._domains = state.authority.subtree_of(history.owner)
        self._is_outdated = np.zeros(len(self._columns), np.bool_)
        outdated = [each.partition("/")[2] for each in nodes.outdated() or ()]
        self._is_outdated[self._columns.ids.rows_of(outdated)] = True

        selected = self._is_outdated | self._where("declared", lambda d: d[0] == history.policy)
        # A node can pin a revision that has left the history.
        selected |= self._where("standings", lambda s: standing_in(s, history.name) is not None)
        names_no_policy = self._where("declared", lambda declared: not declared[0])
        specs = [each.spec for each in history.revisions if not each.is_deletion]
        specs += [written.spec] if written else []
        for tags, is_enforced in {(frozenset(each.tags), each.enforced) for each in specs}:
            selected |= self._where("tags", tags.issubset) & (names_no_policy | is_enforced)

        in_subtree = self._columns.in_domains(set(self._domains))
        self.subtree_node_count = int(in_subtree.sum())
        self.rows = np.flatnonzero(in_subtree & selected)

    def components(self) -> set[str]:
        """Returns the names of the components that are installed on any candidate."""
        codes = np.unique(self._columns.column("installed", self.rows)).tolist()
        installed = self._columns.values["installed"].values
        return {each.component for code in codes for each in installed[code]}

    async def groups(self, unwritten: Collection[PolicyAtRevision], limit: int) -> list[Rows]:
        """Returns at most `limit` groups of nodes that are equal under the stored and the `unwritten` policies.

        Every combination of installed versions gets a group before any gets a second one, so that the plan finds a
        downgrade of a few nodes. Apart from that, larger groups come first.
        """
        inputs = self._columns.column("inputs", self.rows)
        installed = self._columns.column("installed", self.rows)
        tags = {tag for each in unwritten for tag in each.spec.tags}
        tags.update(chain.from_iterable(map(self._nodes.domain_inputs.tags_of, self._domains)))
        owners = {each.domain for each in unwritten}
        contexts = {each: self._context_of(each, owners) for each in self._domains}

        hashes = inputs.view(np.uint64)[::2] * _MIXER
        for codes in (
            self._classes("domain", contexts.get),
            self._classes("tags", frozenset(tags).intersection),
        ):
            hashes = (hashes + codes) * _MIXER
        is_alone = (inputs == UNSHARED) | self._is_outdated[self.rows]
        hashes[is_alone] = self.rows[is_alone]
        return await asyncio.to_thread(_choose, self.rows, hashes, installed, limit)

    def _context_of(self, domain: str, owners: Collection[str]) -> Hashable:
        """Returns a value that is equal for domains with the same policies, releases and vulnerability rules."""
        declaring = (
            each
            for each in path_to(self._state, domain)
            if each in owners
            or self._state.winner(Key(each, f"domains/{each}", SUPPLY_POLICY))
            or any(self._state.subjects_of(each, "vex-documents"))
            or any(self._state.subjects_of(each, "exemptions"))
        )
        return self._nodes.domain_inputs.of(domain).policies, *declaring

    def _where(self, column: str, predicate: Callable[[Any], bool]) -> Column:
        by_code = CachedPredicate(predicate).where(self._columns.values[column])
        return by_code.take(self._columns.column(column))

    def _classes(self, column: str, key: Callable[[Any], Hashable]) -> Column:
        """Returns a number for each candidate, which is equal where `key` is equal for the values in `column`."""
        keys = map(key, self._columns.values[column].values)
        by_code = np.fromiter(map(Interner[Hashable](None).code, keys), np.uint64)
        return by_code.take(self._columns.column(column, self.rows))


def _choose(rows: Rows, hashes: Column, installed: Column, limit: int) -> list[Rows]:
    if not len(rows):
        return []
    order = np.argsort(hashes)
    keys = hashes[order]
    starts = np.flatnonzero(np.r_[True, keys[1:] != keys[:-1]])
    sizes = np.diff(starts, append=len(rows))
    by_size = np.argsort(-sizes, kind="stable")
    firsts = np.sort(np.unique(installed[order[starts[by_size]]], return_index=True)[1])
    chosen = np.r_[by_size[firsts], np.delete(by_size, firsts)][:limit]
    return [np.sort(rows[order[starts[n] : starts[n] + sizes[n]]]) for n in chosen.tolist()]
