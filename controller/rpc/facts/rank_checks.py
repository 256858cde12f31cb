"""A check of `rules.py` that refuses nothing: it notes which rollouts the writer of a declaration has seen."""

from __future__ import annotations

from controller.fleet.layers.ranks import Level, next_ranks, ranks_key, reach_of, seen_rank
from controller.fleet.twin.domain_rules import path_to
from controller.rpc.facts.change import FactChange
from federation.events.aspects import POLICY


def note_ranks(change: FactChange[Level]) -> None:
    """Drafts the ranks of a policy or a desired state. Later checks see what it then beats."""
    key, facts = change.key, change.before
    if change.new is None:
        return
    domains_of = reach_of if key.aspect == POLICY else path_to
    seen = change.once(
        (domains_of, key.domain), lambda: seen_rank(facts, domains_of(facts, key.domain))
    )
    ranks = next_ranks(facts, key, change.old, change.new, seen=seen, now_ms=change.after.wall_ms)
    if ranks is not None and ranks != ranks_key(key).read(change.after):
        change.context.write(*ranks_key(key), ranks)
