"""Keeps the merge independent of the arrival order if causal contexts are forged.

A genuine write *subsumes* the writes that it supersedes: its context includes theirs, so the merge can forget them. A
forged one need not. For example, B cites A, and C cites only B. If A arrived last, nothing would show that it is
superseded. B is therefore kept as an *orphaned write*.

Invariant: a key's values and orphans are exactly the writes that no other write subsumes. Subsumption is a partial
order, so this set is the same for every arrival order. The values are its members that no other member supersedes. If
a cycle of citations leaves none, all members are values, and conflict until the next write.
"""

from federation.events.aliases import supersedes
from federation.events.causality import includes
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.events.merge import Siblings


class OrphanedWrites(dict[Key, Siblings]):
    """The orphaned writes of each key that has any, sorted by dot."""

    #: Increases with every change.
    change_count = 0

    def complete_merge(self, key: Key, previous: Siblings, write: Write, merged: Siblings) -> Siblings:
        """Returns a key's values after a new `write`, or `previous` itself if they do not change.

        `merged` is the result of `merge`, which is correct if all contexts are genuine.
        """
        if key.aspect.grow_only:
            return merged
        orphans = self.get(key, ())
        is_cyclic = any(supersedes(other.context, previous[0]) for other in previous[1:])
        if not (orphans or is_cyclic) and all(_is_consistent(other, write) for other in previous):
            return merged
        if any(_subsumes(other, write) for other in (*previous, *orphans)):
            return previous
        others = [other for other in (*previous, *orphans) if not _subsumes(write, other)]
        values = tuple(other for other in previous if not (is_cyclic or supersedes(write.context, other)))
        if not any(supersedes(other.context, write) for other in others):
            values += (write,)
        values = values or (*others, write)
        dots = {other.dot for other in values}
        remaining = tuple(sorted(other for other in (*others, write) if other.dot not in dots))
        if remaining != orphans:
            self.change_count += 1
            if remaining:
                self[key] = remaining
            else:
                del self[key]
        return previous if values == previous else values


def _is_consistent(left: Write, right: Write) -> bool:
    """Returns whether two writes are concurrent, or one follows the other as a genuine write would."""
    if supersedes(left.context, right):
        return includes(left.context, right.context) and not supersedes(right.context, left)
    return not supersedes(right.context, left) or includes(right.context, left.context)


def _subsumes(write: Write, other: Write) -> bool:
    """Returns whether `write` supersedes `other` and includes its context. If that is mutual, the higher dot wins."""
    return includes(write.context, (other.dot, *other.context)) and (
        write.dot > other.dot or not includes(other.context, (write.dot, *write.context))
    )
