"""Merges concurrent writes to a key, and picks the same winner on every controller.

Invariant: a key holds exactly the writes that are not in another write's causal context. These are the key's
*siblings*. Merging takes the union of two sets of writes and drops the superseded ones, so it is commutative,
associative and idempotent. Arrival order does not matter, and no concurrent write is silently lost.

For example, controllers A and B both have write A1, and then write to the same key during a partition:

    write  context    siblings after the merge
    A1     {}         A1
    A2     {A1}       A2         A2 supersedes A1.
    B1     {A1}       A2, B1     Neither has seen the other, so both remain.
    A3     {A2, B1}   A3         A3 has seen both.

Among several siblings, the one with the highest `Precedence` wins: the latest authority term, then the highest weight,
then the latest timestamp. The origin and sequence number break ties. Most resources that users edit apply this order to
each field instead of the whole value, so readers call `federation.fields.values.read_value`.

Grow-only aspects are the exception to the invariant: they keep every write, regardless of contexts. A write can also
require a second citation, to defeat a forged context (`federation.events.aliases`).

The sibling set is a multi-value register (Shapiro et al., "A comprehensive study of Convergent and Commutative
Replicated Data Types", 2011) built on dotted version vectors (`federation.events.causality`). The precedence rules are
specific to Souverix.
"""

import enum
import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from federation.events.aliases import supersedes
from federation.events.aspects import EXISTENCE
from federation.events.causality import CausalContext, join
from federation.events.codec import Term, Write
from federation.events.identifiers import Dot, Key, as_dot
from souverix.v1 import conflict_pb2

type Siblings[B = Any] = tuple[Write[B], ...]


class Weight(enum.IntEnum):
    """Ranks concurrent writes within one authority term, before their timestamps are compared.

    The weight depends only on the event's own flags. The order therefore remains total when a domain changes its
    conflict strategy, and the change does not affect existing conflicts.
    """

    #: Represents an update to a role binding that was concurrently deleted. It loses regardless of its term.
    LOSES_TO_DELETE = 0
    #: Written autonomously under the master-wins strategy, or demoted by a move or an authority transfer.
    DEMOTED = 1
    #: Written by any controller under the last-write-wins strategy.
    NORMAL = 2
    #: Written by the master-of-record under the master-wins strategy.
    MASTER_OF_RECORD = 3


def write_weight(*, unconfirmed: bool, last_write_wins: bool) -> Weight:
    """Returns the weight of a write with the given flags."""
    if last_write_wins:
        return Weight.NORMAL
    return Weight.DEMOTED if unconfirmed else Weight.MASTER_OF_RECORD


class Precedence(NamedTuple):
    """The sort key for concurrent writes. The highest value wins, and every controller computes the same values."""

    #: Authority term.
    term: Term
    weight: Weight
    effective_hlc: int


Rank = Callable[[Key, Write], Precedence]

#: User-facing explanations for the results of `find_win_reason`. "It" refers to the winning value.
WIN_EXPLANATIONS = {
    conflict_pb2.WIN_REASON_LATER_TERM: "it was written in a later authority term",
    conflict_pb2.WIN_REASON_MASTER_WINS: "it was written by the master-of-record under the master-wins strategy",
    conflict_pb2.WIN_REASON_OTHER_RANKS_LAST: (
        "the other value was written autonomously under the master-wins strategy, or was demoted by "
        "a move or an authority transfer"
    ),
    conflict_pb2.WIN_REASON_LATER_WRITE: "it was written later",
    conflict_pb2.WIN_REASON_TIE_BREAK: "the timestamps are equal, and the tie was broken by controller ID",
    conflict_pb2.WIN_REASON_PROTECTION: "it is more protective, and protections win over concurrent changes",
    conflict_pb2.WIN_REASON_REVOCATION: (
        "it revokes permissions, and revocations take precedence over concurrent changes"
    ),
}


def merge(siblings: Siblings, write: Write) -> Siblings:
    """Merges `write` into a key's concurrent values, and returns the new values.

    Returns `siblings` itself if the write is a duplicate or is already superseded.
    """
    if write.aspect.grow_only:
        return siblings if write.dot in (sibling.dot for sibling in siblings) else (*siblings, write)
    origin, sequence, context = write.origin, write.sequence, write.context
    if len(siblings) == len(context) == 1:
        # Fast path: the write directly follows the only current value, which has no alias and cannot cite the write.
        [current_write] = siblings
        current_context = current_write.context
        if (
            context[0] == (current_write.origin, current_write.sequence)
            and current_write.sequence < sequence
            and (
                not current_context
                or (len(current_context) == 1 and current_context[0].sequence < current_write.sequence)
            )
        ):
            return (write,)
    concurrent_writes = []
    for sibling in siblings:
        if sibling.origin == origin and sibling.sequence == sequence:
            return siblings
        if supersedes(sibling.context, write):
            return siblings
        if not supersedes(context, sibling):
            concurrent_writes.append(sibling)
    return (*concurrent_writes, write) if concurrent_writes else (write,)


def context_after(siblings: Siblings) -> CausalContext:
    """Returns the causal context for a new write that supersedes all of `siblings`."""
    if not siblings:
        return ()
    if len(siblings) == 1:
        [current_write] = siblings
        origin, sequence, context = current_write.origin, current_write.sequence, current_write.context
        # Fast path: when one origin made all the writes, its latest sequence number covers the earlier ones.
        if not context or (len(context) == 1 and context[0].origin == origin and context[0].sequence <= sequence):
            return (as_dot((origin, sequence)),)
    return join((sibling.context, sibling.dot) for sibling in siblings)


def pick_winner[B](key: Key[B], siblings: Siblings[B], rank: Rank) -> Write[B]:
    """Returns the write with the highest precedence. Ties go to the highest origin and sequence number."""
    if len(siblings) == 1:
        return siblings[0]
    return max(siblings, key=lambda write: (*rank(key, write), write.origin, write.sequence))


def find_win_reason(winner: Precedence, loser: Precedence) -> conflict_pb2.WinReason:
    """Returns the first criterion by which the winner outranks the loser."""
    if loser.weight is Weight.LOSES_TO_DELETE and winner.weight is not Weight.LOSES_TO_DELETE:
        return conflict_pb2.WIN_REASON_REVOCATION
    if winner.term != loser.term:
        return conflict_pb2.WIN_REASON_LATER_TERM
    if winner.weight != loser.weight:
        if winner.weight is Weight.MASTER_OF_RECORD:
            return conflict_pb2.WIN_REASON_MASTER_WINS
        return conflict_pb2.WIN_REASON_OTHER_RANKS_LAST
    if winner.effective_hlc != loser.effective_hlc:
        return conflict_pb2.WIN_REASON_LATER_WRITE
    return conflict_pb2.WIN_REASON_TIE_BREAK


def find_differing_siblings(key: Key, siblings: Siblings, rank: Rank) -> Siblings:
    """Returns the siblings, winner first, or an empty tuple if nothing is lost whichever of them wins."""
    if len(siblings) < 2 or not key.aspect.contested:
        return ()
    ranked_writes = sorted(
        siblings, key=lambda candidate: (*rank(key, candidate), candidate.origin, candidate.sequence), reverse=True
    )
    writes = tuple(drop_repeated_requests(ranked_writes))
    value = _comparable_value(writes[0])
    return writes if any(_comparable_value(write) != value for write in writes[1:]) else ()


def drop_repeated_requests(writes: Iterable[Write]) -> Iterator[Write]:
    """Yields only the first write of each request, because a forwarded request can be executed twice."""
    seen_requests: set[tuple[str, str, bytes]] = set()
    for write in writes:
        request = (write.principal, write.request_id, write.request_digest)
        if not (write.request_id and request in seen_requests):
            seen_requests.add(request)
            yield write


def _comparable_value(write: Write) -> Any:
    """Returns the value to compare when detecting conflicts. For `existence`, only the `exists` flag matters."""
    return write.body_as(EXISTENCE).exists if write.aspect == EXISTENCE else write.body()


def compute_etag(siblings: Siblings, winner: Write) -> str:
    """Returns a key's etag, which changes whenever its concurrent values or their winner change."""
    digest = hashlib.sha256()
    for dot in sorted(write.dot for write in siblings):
        digest.update(f"{dot.origin.controller}/{dot.origin.incarnation}/{dot.sequence}\n".encode())
    digest.update(f"={winner.origin.controller}/{winner.origin.incarnation}/{winner.sequence}".encode())
    return digest.hexdigest()[:20]


def compute_conflict_id(key: Key, dots: Iterator[Dot] | tuple[Dot, ...]) -> str:
    """Derives a conflict ID from the key and the IDs of the conflicting writes. The ID is the same everywhere."""
    digest = hashlib.sha256("\0".join(key).encode())
    for dot in sorted(dots):
        digest.update(f"\0{dot.origin.controller}/{dot.origin.incarnation}/{dot.sequence}".encode())
    return digest.hexdigest()[:20]
