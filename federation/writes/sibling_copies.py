"""Decides what a move copies to another domain for each of a key's concurrent writes.

Invariant: the key has the same value in the new domain, and no overruled change is lost. Stamps refer to the old
domain's events, so copies have none, and one whole copy wins. Each sibling's copy therefore has the merged value, and
each overruled side becomes a further copy that loses to them. An invalid merged value is replaced by the first side.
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
    copies = [SiblingCopy(write, body, is_outranked)]
    if write.dot == pick_winner(key, siblings, state.rank).dot:
        for side in merge.sides:
            if side.body() != body:
                # The timestamp decides if the winner is demoted too. A second copy of one request would not count.
                loser = side._replace(hlc=max(0, min(side.hlc, rank.effective_hlc - 1)), request_id="")
                copies.append(SiblingCopy(loser, side.body(), is_demoted=True))
    return copies
