"""Computes which values of which nodes a policy edit would change (decision 165). Nothing is written.

Nodes with the same inputs form a group, and only one node of each group is read.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from functools import cache, partial
from typing import Final, NamedTuple

import numpy as np

from controller.features.policies.preview import with_policy
from controller.features.policies.risks import NodeUpdate
from controller.features.policies.vulnerabilities import release_changes
from controller.features.rollouts.waves import Rows
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.audit.changes import changes_between, cut
from controller.fleet.configuration_drift import spell_path
from controller.fleet.desired.effective import EffectiveState, PolicyAt, policies_at
from controller.fleet.desired.release_review import ReleaseChange
from controller.fleet.desired.sources import deciding
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.twin.node import find_node
from controller.readmodel.columns import NodeColumns
from controller.readmodel.drift_cache import UNSHARED
from federation.state.state import State
from souverix.formatting import counted
from souverix.v1 import policy_pb2

#: Maximum number of nodes to read. Each takes about a millisecond, and other calls are served in between.
MAX_SAMPLES: Final = 4000

#: Time limit for reading them, so that a busy controller answers before the client gives up.
MAX_READING_S: Final = 4.0

#: Maximum number of distinct effects to count. Every node can have its own values.
MAX_COUNTED: Final = 20_000

#: Limits of a reply: effects, node IDs per effect, and warnings about nodes.
MAX_EFFECTS: Final = 100
MAX_NAMED: Final = 20
MAX_WARNINGS: Final = 20

#: An odd multiplier with well-mixed bits, for hashing columns.
_MIXER: Final = np.uint64(0x9E3779B97F4A7C15)


class _Effect(NamedTuple):
    field: str
    old_value: str = ""
    new_value: str = ""
    overruled_by: str = ""


async def groups_in(columns: NodeColumns, rows: Rows, outdated: Collection[str]) -> list[Rows]:
    """Returns the largest groups of equal nodes among `rows`. `outdated` are the subjects whose rows are stale."""
    inputs = columns.column("inputs")
    is_alone = inputs == UNSHARED
    is_alone[columns.ids.rows_of([each.partition("/")[2] for each in outdated])] = True
    hashes = inputs.view(np.uint64)[::2] * _MIXER
    for name in ("domain", "tags", "release", "installed"):
        hashes += columns.column(name).astype(np.uint64)
        hashes *= _MIXER
    hashes[is_alone] = np.flatnonzero(is_alone)

    def largest() -> list[Rows]:
        ordered = rows[np.argsort(hashes[rows])]
        keys = hashes[ordered]
        starts = np.flatnonzero(np.r_[True, keys[1:] != keys[:-1]])
        sizes = np.diff(starts, append=len(rows))
        chosen = np.c_[starts, sizes][np.argsort(-sizes)[:MAX_SAMPLES]]
        return [np.sort(ordered[start : start + size]) for start, size in chosen.tolist() if size]

    return await asyncio.to_thread(largest)


class Effects:
    """The effects of replacing the policy `name` with `written`, or of deleting it if `written` is None.

    `sees` returns whether the caller may read a domain. `check_uncovered` receives each policy that would start to
    apply to a node, and raises an error if the caller may not read it.
    """

    def __init__(
        self,
        state: State,
        name: str,
        written: PolicyAt | None,
        sees: Callable[[str], bool],
        check_uncovered: Callable[[PolicyAt], None],
    ) -> None:
        self._state, self._name, self._written = state, name, written
        self._sees, self._check_uncovered = sees, check_uncovered
        self._assignments = cache(
            partial(Assignments, state, supply_policy=AdmissionPolicy(state, 0))
        )
        self._examined_count = self._changed_count = 0
        self._effects: Counter[_Effect] = Counter()
        self._warnings: Counter[str] = Counter()
        self._examples: dict[_Effect | str, list[str]] = {}
        #: The groups of nodes that would be updated, by domain.
        self.updated: dict[str, list[Rows]] = {}
        #: The number of nodes for each change of release.
        self.releases: Counter[ReleaseChange] = Counter()

    async def examine(self, columns: NodeColumns, groups: Collection[Rows]) -> None:
        """Reads one node of each group, until a limit is reached."""
        owner, deadline_s = self._name.split("/")[1], time.monotonic() + MAX_READING_S
        for rows in groups:
            await asyncio.sleep(0)
            ids = [each.decode() for each in columns.ids.column(rows[:MAX_NAMED])]
            node = find_node(self._state, subject := f"nodes/{ids[0]}")
            if node is not None and self._state.authority.is_within(node.home.domain, owner):
                self._add(self._assignments(node.home.domain).of(subject), rows, ids)
            if len(self._effects) > MAX_COUNTED or time.monotonic() >= deadline_s:
                break

    def response(self) -> policy_pb2.PreviewPolicyResponse:
        """Returns the effects and warnings that `examine` has found."""
        effects = self._effects
        reply = policy_pb2.PreviewPolicyResponse(
            examined_node_count=self._examined_count,
            changed_node_count=self._changed_count,
            effect_count=len(effects),
        )
        ordered = sorted(effects, key=lambda each: (bool(each.overruled_by), -effects[each], each))
        for each in ordered[:MAX_EFFECTS]:
            reply.effects.add(
                **each._asdict(), node_count=effects[each], nodes=self._examples[each]
            )
        for warning, count in self._warnings.most_common(MAX_WARNINGS):
            nodes = f"{count} nodes, such as" if count > 1 else "node"
            reply.warnings.append(f"{nodes} {self._examples[warning][0]}: {warning}")
        if (omitted := len(self._warnings) - MAX_WARNINGS) > 0:
            reply.warnings.append(f"{counted(omitted, 'more warning')} omitted")
        return reply

    def _add(self, node: AssignedNode, rows: Rows, ids: list[str]) -> None:
        old, new = node.desired, self._merge(node, pinned=())
        for policy in new.policies:
            if policy not in old.policies:
                self._check_uncovered(policy)
        changes = [
            _Effect(path.removeprefix("."), before, after)
            for path, before, after in changes_between("", old.desired, new.desired)
        ]
        behind = node.behind()
        update = NodeUpdate(node, self._merge(node, pinned=behind) if behind else new, self._sees)
        effects = dict.fromkeys((*changes, *_overruled(self._name, new)), len(rows))
        warnings = dict.fromkeys(update.warnings(), len(rows))

        self._examined_count += len(rows)
        self._changed_count += len(rows) if changes else 0
        self._effects.update(effects)
        self._warnings.update(warnings)
        for key in effects.keys() | warnings.keys():
            self._examples[key] = sorted(self._examples.get(key, []) + ids)[:MAX_NAMED]
        if update.components:
            self.updated.setdefault(node.domain, []).append(rows)
            self.releases.update(dict.fromkeys(release_changes(node, update.components), len(rows)))

    def _merge(self, node: AssignedNode, pinned: Collection[str]) -> EffectiveState:
        """Merges the edit with the node's revisions of the `pinned` policies, and the current ones of the others."""
        assignments = node.assignments
        policies = policies_at(
            (
                history,
                assignments.revision(name, node.pinned(name))
                if name in pinned
                else history.current,
            )
            for name, history in assignments.histories.items()
            if name != self._name
        )
        if self._written:
            policies = with_policy(self._state, policies, self._written)
        return node.declaration.merge(node.declaration.select(policies), assignments.supply_policy)


def _overruled(name: str, effective: EffectiveState) -> Iterator[_Effect]:
    """Yields the values of a policy that another source overrides."""
    for source, field in effective.held_back:
        if source == name:
            yield _Effect(str(field), overruled_by="supply")
    for field, contributions in effective.contributions.items():
        own = next((each for each in contributions if each.source == name), None)
        if own is None or own is contributions[-1]:
            continue
        winners = deciding(contributions)
        for keys in deciding([own]):
            winner = winners.get(keys) or next(iter(deciding(contributions, keys).values()), own)
            if winner.source != name:
                path = f"{field}.{spell_path(keys)}" if keys else str(field)
                is_own = winner.source.startswith("nodes/")
                yield _Effect(cut(path), overruled_by="node" if is_own else winner.source)
