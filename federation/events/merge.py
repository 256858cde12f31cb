"""The merge of concurrent writes.

The state of a key is the set of writes that no other write has seen. A merge builds the union of two sets and removes
the writes that another one has seen. So merging is commutative, associative and idempotent: the order in which events
arrive does not matter, and no concurrent write is lost silently.

A grow-only aspect keeps every write, whatever the others claim to have seen.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from federation.events.aspects import EXISTENCE
from federation.events.causality import Context, has_seen, join
from federation.events.codec import Term, Write
from federation.events.identifiers import B, Dot, Key, as_dot
from souverix.v1 import conflict_pb2

Siblings = tuple[Write[B], ...]


class Weight(enum.IntEnum):
    """Orders the concurrent values of one term before their times do.

    It follows from the marks of one event alone. So the order is total, also across a change of the domain's conflict
    strategy, and such a change turns no earlier winner.
    """

    #: Stands for the change of a role binding that was deleted at the same time. It ranks without a term, too.
    YIELDS = 0
    #: Written under autonomy with the strategy master-wins, or demoted by a move or a transfer.
    LAST = 1
    #: Written with the strategy last-write-wins, by any controller.
    EQUAL = 2
    #: Written by the master-of-record with the strategy master-wins.
    FIRST = 3


def weight_of(*, unconfirmed: bool, last_write_wins: bool) -> Weight:
    """Returns the weight of a write with these marks."""
    if last_write_wins:
        return Weight.EQUAL
    return Weight.LAST if unconfirmed else Weight.FIRST


class Precedence(NamedTuple):
    """The precedence among concurrent values. The greatest wins, and is the same at every controller."""

    #: Authority term.
    term: Term
    weight: Weight
    effective_stamp: int


Rank = Callable[[Key, Write], Precedence]

#: The results of `why_wins` for people. "It" is the winner.
WIN_EXPLANATIONS = {
    conflict_pb2.WIN_REASON_LATER_TERM: "its authority term is later",
    conflict_pb2.WIN_REASON_MASTER_WINS: "the master-of-record wrote it, under the strategy master-wins",
    conflict_pb2.WIN_REASON_OTHER_RANKS_LAST: (
        "the other value was written under autonomy with the strategy master-wins, "
        "or demoted by a move or a transfer"
    ),
    conflict_pb2.WIN_REASON_LATER_WRITE: "it was written later",
    conflict_pb2.WIN_REASON_TIE_BREAK: "it was written at the same time, and its controller sorts last",
    conflict_pb2.WIN_REASON_REVOCATION: "it revokes rights, and no concurrent change gives them back",
}


def merge(siblings: Siblings, write: Write) -> Siblings:
    """Returns the concurrent values of a key after one more write.

    Returns the same object if the key already holds the write, or a write that has seen it.
    """
    if write.aspect.grow_only:
        return siblings if write.dot in (each.dot for each in siblings) else (*siblings, write)
    origin, sequence, context = write.origin, write.sequence, write.context
    if len(siblings) == len(context) == 1:
        # The usual case: the write has seen just the held value, which had seen nothing as late as the write.
        [before] = siblings
        seen = before.context
        if (
            context[0] == (before.origin, before.sequence)
            and before.sequence < sequence
            and (not seen or (len(seen) == 1 and seen[0].sequence < sequence))
        ):
            return (write,)
    concurrent = []
    for sibling in siblings:
        number = sibling.sequence
        if sibling.origin == origin and number == sequence:
            return siblings
        if has_seen(sibling.context, origin, sequence):
            return siblings
        if not has_seen(context, sibling.origin, number):
            concurrent.append(sibling)
    return (*concurrent, write) if concurrent else (write,)


def context_of(siblings: Siblings) -> Context:
    """Returns the context of a new write whose writer has seen these values."""
    if not siblings:
        return ()
    if len(siblings) == 1:
        [only] = siblings
        origin, sequence, context = only.origin, only.sequence, only.context
        # The usual case is a series of writes by one origin. The last number covers all earlier ones.
        if not context or (
            len(context) == 1 and context[0].origin == origin and context[0].sequence <= sequence
        ):
            return (as_dot((origin, sequence)),)
    return join((s.context, s.dot) for s in siblings)


def winner_of(key: Key[B], siblings: Siblings[B], rank: Rank) -> Write[B]:
    """Returns the write with the highest precedence. The highest origin and event number break a tie."""
    if len(siblings) == 1:
        return siblings[0]
    return max(siblings, key=lambda s: (*rank(key, s), s.origin, s.sequence))


def why_wins(winner: Precedence, loser: Precedence) -> conflict_pb2.WinReason:
    """Returns the first criterion in which the winner ranks above the loser."""
    if loser.weight is Weight.YIELDS and winner.weight is not Weight.YIELDS:
        return conflict_pb2.WIN_REASON_REVOCATION
    if winner.term != loser.term:
        return conflict_pb2.WIN_REASON_LATER_TERM
    if winner.weight != loser.weight:
        if winner.weight is Weight.FIRST:
            return conflict_pb2.WIN_REASON_MASTER_WINS
        return conflict_pb2.WIN_REASON_OTHER_RANKS_LAST
    if winner.effective_stamp != loser.effective_stamp:
        return conflict_pb2.WIN_REASON_LATER_WRITE
    return conflict_pb2.WIN_REASON_TIE_BREAK


def concurrent_writes(key: Key, siblings: Siblings, rank: Rank) -> Siblings:
    """Returns the conflicting writes, winner first, or an empty tuple if there is no conflict.

    A forwarded write can be executed twice. Writes of one request therefore count as one, the highest. Writes with
    equal values are no conflict: whichever wins, nothing is lost.
    """
    if len(siblings) < 2 or not key.aspect.contested:
        return ()
    ordered = sorted(siblings, key=lambda s: (*rank(key, s), s.origin, s.sequence), reverse=True)
    seen: set[tuple[str, str, bytes]] = set()
    writes = []
    for sibling in ordered:
        request = (sibling.principal, sibling.request_id, sibling.request_digest)
        if sibling.request_id and request in seen:
            continue
        seen.add(request)
        writes.append(sibling)
    value = _comparable_value(writes[0])
    return tuple(writes) if any(_comparable_value(write) != value for write in writes[1:]) else ()


def _comparable_value(write: Write) -> Any:
    """Returns the value to compare. For `existence`, the creation time does not matter."""
    return write.body_as(EXISTENCE).exists if write.aspect == EXISTENCE else write.body()


def etag_of(siblings: Siblings, winner: Write) -> str:
    """Returns a digest of the concurrent values and the winner. It changes when either changes."""
    digest = hashlib.sha256()
    for dot in sorted(s.dot for s in siblings):
        digest.update(f"{dot.origin.controller}/{dot.origin.incarnation}/{dot.sequence}\n".encode())
    digest.update(
        f"={winner.origin.controller}/{winner.origin.incarnation}/{winner.sequence}".encode()
    )
    return digest.hexdigest()[:20]


def conflict_id_of(key: Key, dots: Iterator[Dot] | tuple[Dot, ...]) -> str:
    """Returns a digest of the key and its concurrent event numbers. It is the same at every controller."""
    digest = hashlib.sha256("\0".join(key).encode())
    for dot in sorted(dots):
        digest.update(f"\0{dot.origin.controller}/{dot.origin.incarnation}/{dot.sequence}".encode())
    return digest.hexdigest()[:20]
