"""Which values of which nodes a write of a policy would change (decision 165). Nothing is written.

It compares effective desired states. One node stands for all that have the same inputs.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cache
from typing import Final, NamedTuple

import numpy as np

from controller.features.policies.preview import with_policy
from controller.fleet.audit.changes import changes_between, cut
from controller.fleet.layers.sources import deciding
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.twin.configuration_drift import spell_path
from controller.fleet.twin.effective import (
    EffectiveState,
    PolicyAt,
    effective_state,
    policies_along,
)
from controller.fleet.twin.node import find_node
from controller.readmodel.columns import NodeColumns
from controller.readmodel.drift_cache import UNSHARED
from federation.state.scan import Scan
from federation.state.state import State
from souverix.v1 import policy_pb2

#: Most nodes that are read. Each takes up to a millisecond, and other calls are answered in between.
MAX_SAMPLES: Final = 4000

#: Longest time for reading them. A busy controller must answer too, before the client gives up.
MAX_READING_S: Final = 4.0

#: Most different effects that are counted. Each node can have values of its own.
MAX_COUNTED: Final = 20_000

#: Most effects in a reply, and most nodes that each names. People do not read more.
MAX_EFFECTS: Final = 100
MAX_NAMED: Final = 20


class Group(NamedTuple):
    """Nodes with the same effective desired state, whatever the policies are."""

    size: int
    #: The ids of the first ones.
    nodes: list[str]


class _Effect(NamedTuple):
    field: str
    old_value: str = ""
    new_value: str = ""
    overruled_by: str = ""


async def groups_in(
    columns: NodeColumns, domains: set[str], outdated: Collection[str]
) -> tuple[list[Group], int]:
    """Returns the largest groups in some domains, and the number of all nodes there.

    `outdated` are the subjects whose rows cannot be trusted.
    """
    is_alone = columns.column("inputs") == UNSHARED
    is_alone[columns.ids.rows_of([each.partition("/")[2] for each in outdated])] = True
    rows = np.flatnonzero(columns.in_domains(domains))
    keys = [columns.column(name, rows) for name in ("domain", "tags", "main_component")]
    keys += [*columns.column("inputs", rows).view(np.int64).reshape(-1, 2).T]
    keys.append(np.where(is_alone[rows], rows, -1))
    ids = columns.ids.column(rows)

    def largest() -> list[Group]:
        table = np.stack(keys)
        order = np.lexsort(table)
        starts = np.flatnonzero(np.diff(table[:, order], prepend=-2).any(axis=0))
        sizes = np.diff(starts, append=len(order))
        return [
            Group(size, [each.decode() for each in ids[order[start:][: min(size, MAX_NAMED)]]])
            for start, size in np.c_[starts, sizes][np.argsort(-sizes)[:MAX_SAMPLES]].tolist()
        ]

    return await asyncio.to_thread(largest), len(rows)


async def effects_of(
    state: State,
    name: str,
    written: PolicyAt | None,
    groups: Sequence[Group],
    check_uncovered: Callable[[PolicyAt], None],
) -> policy_pb2.PreviewPolicyResponse:
    """Returns what follows if the policy `name` becomes `written`; None deletes it.

    `check_uncovered` gets each policy that a node would newly show, and raises an error if the caller may not see it.
    """

    @cache
    def policies_in(domain: str) -> tuple[list[PolicyAt], list[PolicyAt]]:
        along = policies_along(state, domain)
        others = [each for each in along if each.name != name]
        return along, with_policy(state, others, written) if written else others

    reply, supply_policy = policy_pb2.PreviewPolicyResponse(), AdmissionPolicy(state, 0)
    found: dict[_Effect, Group] = {}
    deadline_s = time.monotonic() + MAX_READING_S
    for size, nodes in groups:
        await asyncio.sleep(0)
        facts, subject = Scan(state), f"nodes/{nodes[0]}"
        node = find_node(facts, subject)
        if node is None or not state.authority.is_within(node.home.domain, name.split("/")[1]):
            continue
        old, new = (
            effective_state(facts, node.home.domain, subject, along, supply_policy)
            for along in policies_in(node.home.domain)
        )
        for policy in (each for each in new.policies if each not in old.policies):
            check_uncovered(policy)
        changes = list(_changes(old, new))
        reply.examined_node_count += size
        reply.changed_node_count += size if changes else 0
        for effect in {*changes, *_overruled(name, new)}:
            total, named = found.get(effect, (0, []))
            found[effect] = Group(total + size, sorted(named + nodes)[:MAX_NAMED])
        if len(found) > MAX_COUNTED or time.monotonic() >= deadline_s:
            break
    ordered = sorted(found, key=lambda each: (bool(each.overruled_by), -found[each].size, each))
    for each in ordered[:MAX_EFFECTS]:
        reply.effects.add(**each._asdict(), node_count=found[each].size, nodes=found[each].nodes)
    reply.effect_count = len(found)
    return reply


def _changes(old: EffectiveState, new: EffectiveState) -> Iterator[_Effect]:
    for path, before, after in changes_between("", old.desired, new.desired):
        if path not in (".config_hash", ".config_name"):
            yield _Effect(path.removeprefix("."), before, after)


def _overruled(name: str, effective: EffectiveState) -> Iterator[_Effect]:
    """Yields the values of a policy about which something else decides."""
    for source, field in effective.held_back:
        if source == name:
            yield _Effect(str(field), overruled_by="supply")
    for field, steps in effective.steps.items():
        own = next((each for each in steps if each.source == name), None)
        if own is None or own is steps[-1]:
            continue
        winners = deciding(steps)
        for keys in deciding([own]):
            winner = winners.get(keys) or next(iter(deciding(steps, keys).values()), own)
            if winner.source != name:
                path = f"{field}.{spell_path(keys)}" if keys else str(field)
                is_own = winner.source.startswith("nodes/")
                yield _Effect(cut(path), overruled_by="node" if is_own else winner.source)
