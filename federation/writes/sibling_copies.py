"""Decides what a move copies to another domain for each of a key's concurrent writes.

Invariant: the key has the same value in the new domain, and no overruled change is lost. Stamps refer to the old
domain's events, so copies have none, and one whole copy wins. The copies of merged siblings therefore have the merged
value, except that an overruled side keeps its changes, and loses. If no sibling can stand for such a side, it gets a
further copy. An invalid merged value is replaced by the first side.
"""

from typing import NamedTuple

from google.protobuf.message import Message

from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.events.merge import Siblings, pick_winner
from federation.fields.join import merge_fields
from federation.state.state import FederationState


class SiblingCopy(NamedTuple):
    """The arguments of one `copy_write`."""

    write: Write
    body: Message | None
    is_demoted: bool


def list_copies(state: FederationState, key: Key, write: Write, siblings: Siblings) -> list[SiblingCopy]:
    """Returns the copies to make for one of a key's `siblings`."""
    best_rank, rank = max(state.rank(key, sibling) for sibling in siblings), state.rank(key, write)
    is_outranked = (rank.term, rank.weight) != (best_rank.term, best_rank.weight)
    merge = merge_fields(key, siblings, state.rank)
    if merge is None:
        return [SiblingCopy(write, None, is_outranked)]
    body = (merge.sides[0] if merge.violation else merge.value).body()
    losing_sides = {side.origin: side for side in merge.sides if side.body() != body}

    def copy_loser(loser: Write) -> SiblingCopy:
        # The timestamp decides if the winner is demoted too.
        hlc = max(0, min(loser.hlc, best_rank.effective_hlc - 1))
        return SiblingCopy(loser._replace(hlc=hlc), losing_sides[loser.origin].body(), is_demoted=True)

    top = pick_winner(key, siblings, state.rank)
    if write.dot != top.dot:
        return [copy_loser(write) if write.origin in losing_sides else SiblingCopy(write, body, is_outranked)]
    copied_origins = {sibling.origin for sibling in siblings if sibling.dot != top.dot}
    # A second copy of one request would not count as a conflict.
    uncopied = (side._replace(request_id="") for side in losing_sides.values() if side.origin not in copied_origins)
    return [SiblingCopy(write, body, is_outranked), *map(copy_loser, uncopied)]
