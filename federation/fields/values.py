"""Answers the two questions that readers have about a key: what its value is, and whether it has a conflict.

Stamped siblings merge by field (`join.py`). In every other case, one whole value wins (`federation.events.merge`).
"""

from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.events.merge import Rank, Siblings, find_differing_siblings, pick_winner
from federation.fields.join import is_concurrent as is_concurrent
from federation.fields.join import merge_fields


def read_value[B](key: Key[B], siblings: Siblings[B], rank: Rank) -> Write[B]:
    """Returns the write that readers see. `siblings` must not be empty.

    After a merge, this can be a sibling whose body has been replaced, so its ID does not identify the value.
    """
    if len(siblings) == 1 and not siblings[0].has_overruled:
        return siblings[0]
    merge = merge_fields(key, siblings, rank)
    return merge.value if merge else pick_winner(key, siblings, rank)


def conflicting_writes(key: Key, siblings: Siblings, rank: Rank) -> Siblings:
    """Returns the values of a key's open conflict, winner first, or an empty tuple if there is no conflict."""
    merge = merge_fields(key, siblings, rank)
    return merge.sides if merge else find_differing_siblings(key, siblings, rank)


def find_merged_writes(key: Key, siblings: Siblings, rank: Rank) -> Siblings:
    """Returns the siblings, highest-ranked first, if their values differ and have merged without a conflict."""
    merge = merge_fields(key, siblings, rank)
    return find_differing_siblings(key, siblings, rank) if merge and not merge.sides else ()


def list_losing_siblings(key: Key, siblings: Siblings, rank: Rank) -> Siblings:
    """Returns the siblings that have lost as a whole, or whose writers have a change that is overruled."""
    merge = merge_fields(key, siblings, rank)
    if merge is None:
        winner = pick_winner(key, siblings, rank)
        return tuple(sibling for sibling in siblings if sibling is not winner)
    losers = {change.origin for conflict in merge.conflicts for change in conflict.overruled}
    return tuple(sibling for sibling in siblings if sibling.origin in losers and sibling.dot != merge.value.dot)


def closes_conflict(write: Write) -> bool:
    """Returns whether `write.resolves` identifies a conflict that the write closed, rather than an automatic merge."""
    return bool(write.resolves) and not write.event().stamps.follows_merge
