"""Tells which fields of a declaration were written after seeing a rollout. Those beat its layer.

Each target of a rollout has a rank, above all that its writer had seen. A write of a policy or a desired state notes
the highest rank that it has seen, for each field and key that it changes. So an edit of one field does not bring back
the old values of the others, and no clock decides.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

from google.protobuf.struct_pb2 import Struct

from controller.fleet.facts import Facts, state_of
from controller.fleet.layers.attempts import attempts_in, rank_of
from controller.fleet.twin.documents import Keys, changes, value_at
from federation.events.aspects import (
    DESIRED_STATE,
    DESIRED_STATE_RANKS,
    POLICY,
    POLICY_RANKS,
    ROLLOUT_ORDER,
)
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.v1 import node_pb2, policy_pb2

#: What declares a part of the desired state: the node itself, a layer, or a policy.
Level = node_pb2.DesiredState | policy_pb2.PolicySpec

Ranks = Sequence[facts_pb2.FieldRank]

#: Most ranks of one declaration. Beyond that, all keys of a document get the rank of its latest one.
MAX_RANKS: Final = 512

#: A higher rank of a domain below is ignored, so that no zone can use up the ranks of all. It is the year 2255.
MAX_RANK_BELOW: Final = 9 * 10**12

#: The path of the policy that a node names.
POLICY_PATH: Final = ("", "policy")

#: The path of the version of a node's own component.
VERSION_PATH: Final = ("", "target_version")

_RANKS_OF: Final = {DESIRED_STATE: DESIRED_STATE_RANKS, POLICY: POLICY_RANKS}


def ranks_key(key: Key) -> Key[facts_pb2.FieldRanks]:
    """Returns the key of the ranks of a policy or a desired state."""
    return Key(key.domain, key.subject, _RANKS_OF[key.aspect])


def ranks_of(facts: Facts, key: Key, level: Level) -> Ranks:
    """Returns the ranks of a declaration. `level` is its value in force."""
    siblings = facts.siblings(ranks_key(key))
    if len(siblings) > 1 or (siblings and len(facts.siblings(key)) > 1):
        digest = _digest_of(level)
        own = tuple(each for each in siblings if each.body().value_digest == digest)
        # A value that has won without ranks must not get those of the loser.
        siblings = own if own or len(facts.siblings(key)) > 1 else siblings
    return [rank for each in siblings for rank in each.body().fields]


def seen_rank(facts: Facts, domain: str, *, looks_below: bool) -> int:
    """Returns the highest rank of the rollouts on a domain's path, also of deleted ones; 0 if there is none."""
    state = state_of(facts)
    path = state.authority.path_of(domain) or (domain,)
    ranks = (
        (write.body().target_time.ToMilliseconds(), each)
        for each in (reach_of(facts, domain) if looks_below else path)
        for subject in state.subjects_of(each, "rollouts")
        for write in facts.siblings(Key(each, subject, ROLLOUT_ORDER))
    )
    return max((rank for rank, each in ranks if rank < MAX_RANK_BELOW or each in path), default=0)


def reach_of(facts: Facts, domain: str) -> list[str]:
    """Returns the domains whose rollouts can share nodes with a domain's: those above, itself, and those below."""
    tree = state_of(facts).authority
    return [*(tree.path_of(domain) or (domain,))[:-1], *tree.subtree_of(domain)]


def next_ranks(
    facts: Facts,
    key: Key,
    old: Level | None,
    new: Level,
    *,
    seen: int,
    now_ms: int,
    named: Iterable[Keys] = (),
) -> facts_pb2.FieldRanks | None:
    """Returns the ranks to write together with a declaration, or None if it needs none.

    `facts` are those before the write. `seen` is from `seen_rank`: for a policy, it looks below.
    `named` are paths that the writer has set on purpose, even if to the value that they had.
    """
    if key.aspect == DESIRED_STATE:
        attempts = attempts_in(facts, key.domain, key.subject).attempts
        seen = max([seen, *map(rank_of, attempts)])
        if not (seen or facts.siblings(ranks_key(key))):
            return None
    fields = dict(_fields_of(new))
    changed = set(_changed(dict(_fields_of(old)) if old is not None else {}, fields))
    changed.update(path for path in named if _is_declared(fields, path))
    earlier = ranks_of(facts, key, old) if old is not None else ()
    ranks = [
        *(each for each in earlier if not _is_among(tuple(each.path), changed)),
        *(facts_pb2.FieldRank(path=p, seen_rank=seen, time_ms=now_ms) for p in sorted(changed)),
    ]
    ranks = [each for each in ranks if _is_declared(fields, tuple(each.path))]
    if len(ranks) > MAX_RANKS:
        for each in ranks:
            del each.path[2:]
        ranks = list({tuple(each.path): each for each in ranks}.values())
    if not ranks and not facts.siblings(ranks_key(key)):
        return None
    return facts_pb2.FieldRanks(value_digest=_digest_of(new), fields=ranks)


def written_after(ranks: Ranks, field: Keys, rank: int, *, by_time: bool) -> list[Keys]:
    """Returns the keys of a field that were written after seeing a rank; the empty keys for the whole field.

    With `by_time`, a later time is enough: the writer cannot see the rollouts of other subtrees.
    """
    return [
        tuple(each.path[2:])
        for each in ranks
        if (each.seen_rank >= rank or (by_time and each.time_ms > rank))
        and tuple(each.path[:2]) == field
    ]


def _fields_of(level: Level) -> Iterator[tuple[Keys, str | Struct]]:
    if isinstance(level, node_pb2.DesiredState) and level.policy:
        yield POLICY_PATH, level.policy
    holders: list[tuple[str, Level | node_pb2.ComponentSpec]] = [("", level)]
    for component, holder in (*holders, *level.components.items()):
        if holder.target_version:
            yield (component, "target_version"), holder.target_version
        if holder.HasField("configuration"):
            yield (component, "configuration"), holder.configuration
    for component, spec in level.components.items():
        if spec.updater:
            yield (component, "updater"), spec.updater


def _changed(old: dict[Keys, str | Struct], new: dict[Keys, str | Struct]) -> Iterator[Keys]:
    for path, value in new.items():
        before = old.get(path)
        if isinstance(value, Struct) and isinstance(before, Struct):
            yield from changes(before, value, path)
        elif before != value:
            yield path


def _is_among(path: Keys, outer: Collection[Keys]) -> bool:
    return any(path[:length] in outer for length in range(2, len(path) + 1))


def _is_declared(fields: dict[Keys, str | Struct], path: Keys) -> bool:
    value = fields.get(path[:2])
    if len(path) == 2 or not isinstance(value, Struct):
        return value is not None
    parent = value_at(value, path[2:-1]).struct_value if path[2:-1] else value
    return path[-1] in parent.fields


def _digest_of(level: Level) -> bytes:
    return hashlib.sha256(level.SerializeToString(deterministic=True)).digest()[:8]
