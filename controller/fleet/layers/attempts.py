"""Reads what rollouts have done to a node, and the layers that follow from it."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

from controller.fleet.facts import Facts
from federation.events.aspects import NODE_ATTEMPTS
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2

Attempt = facts_pb2.Attempt


def rank_of(attempt: Attempt) -> int:
    """Returns the rank of an attempt's target."""
    return rank_in(attempt.target)


def rank_in(target: str) -> int:
    """Returns the rank in the id of a target; 0 if it has none."""
    digits = target.partition("-")[0]
    return int(digits) if digits.isdecimal() and len(digits) < 19 else 0


def id_of(attempt: Attempt) -> str:
    """Returns what tells an attempt from the others of its node."""
    return f"{attempt.rollout}/{attempt.target}/{attempt.round}"


def owner_of(rollout: str) -> str:
    """Returns the domain in the name of a rollout."""
    return rollout.partition("/")[2].partition("/")[0]


def belongs_to(attempt: Attempt, rollout: str, first_rank: int) -> bool:
    """Tells whether an attempt is of a rollout, and not of a deleted one with the same name."""
    return attempt.rollout == rollout and rank_of(attempt) >= first_rank


def attempts_in(facts: Facts, domain: str, subject: str) -> facts_pb2.NodeAttempts:
    """Returns the attempts of a node ("nodes/{id}"). The caller may change them.

    Concurrent records are joined: a domain can begin an attempt before it hears that the node has moved.
    """
    siblings = facts.siblings(Key(domain, subject, NODE_ATTEMPTS))
    if len(siblings) < 2:
        return siblings[0].body() if siblings else facts_pb2.NodeAttempts()
    records = [each.body() for each in sorted(siblings, key=lambda each: (each.stamp, each.dot))]
    all_attempts = [attempt for record in records for attempt in record.attempts]
    all_attempts.sort(key=lambda each: each.update_time.ToMilliseconds())
    newest = {id_of(each): each for each in all_attempts}
    attempts = sorted(newest.values(), key=lambda each: each.begin_time.ToMilliseconds())
    return facts_pb2.NodeAttempts(
        attempts=attempts,
        count=max(each.count for each in records),
        forgotten_target_rank=max(each.forgotten_target_rank for each in records),
        forgotten_command_rank=max(each.forgotten_command_rank for each in records),
    )


def layers_of(attempts: Sequence[Attempt]) -> list[Attempt]:
    """Returns the attempts whose layers are in force, the weakest first. Of one rollout, only the last layer is."""
    laid: dict[str, list[Attempt]] = {}
    for attempt in attempts:
        if attempt.HasField("layer"):
            name = attempt.rollout
            kept = [e for e in laid.get(name, ()) if not belongs_to(e, name, attempt.first_rank)]
            laid[name] = [*kept, attempt]
    return sorted(chain(*laid.values()), key=lambda each: (each.target, each.rollout))
