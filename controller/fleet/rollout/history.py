"""The attempts of a node as rollouts read them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final

from controller.fleet.facts import Facts
from controller.fleet.layers.attempts import (
    Attempt,
    attempts_in,
    belongs_to,
    owner_of,
    rank_of,
)
from controller.fleet.rollout.attempts import IN_PROGRESS, UNAVAILABLE, State
from controller.fleet.rollout.demands import Declaration
from controller.fleet.twin.domain_rules import path_to
from federation.events.aspects import ROLLOUT
from souverix.formatting import enum_field_name
from souverix.internal.v1 import facts_pb2
from souverix.v1 import node_pb2, rollout_pb2

#: Outlines that are cached. A rollout moves its nodes through few at a time.
OUTLINES_KEPT: Final = 256

#: The fields of an attempt that its outline has as they are.
_OUTLINED: Final = ("rollout", "target", "state", "is_wave_by_id", "update_round")
_outlined: Final = attrgetter(*_OUTLINED)


def place_of(attempt: Attempt) -> tuple[str, str]:
    """Returns the domain and the subject of an attempt's rollout."""
    return owner_of(attempt.rollout), f"rollouts/{attempt.rollout.rpartition('/')[2]}"


def spec_of(facts: Facts, attempt: Attempt) -> rollout_pb2.RolloutSpec:
    """Returns the rollout that made an attempt; an empty one if it is not known here."""
    return ROLLOUT.read(facts, *place_of(attempt)) or rollout_pb2.RolloutSpec()


def last_of(attempts: Sequence[Attempt], rollout: Declaration) -> Attempt | None:
    """Returns a rollout's last attempt, whatever its target; None if it has none."""
    name, first_rank = rollout.name, rollout.order.first_rank
    return next((each for each in reversed(attempts) if belongs_to(each, name, first_rank)), None)


def undone_by(attempts: Sequence[Attempt], undo: Declaration) -> Attempt | None:
    """Returns the attempt that a rollout undoes; None if there is nothing to undo."""
    name, first_rank = undo.spec.undoes, undo.order.undone_first_rank
    for each in reversed(attempts) if name else ():
        if (
            belongs_to(each, name, first_rank)
            and each.HasField("before")
            and rank_of(each) < undo.rank
        ):
            return each
    return None


def in_progress(attempts: Sequence[Attempt]) -> Attempt | None:
    """Returns an attempt that may still end well, and needs the node for itself; None if there is none."""
    return next((each for each in reversed(attempts) if int(each.state) in IN_PROGRESS), None)


def delivering(attempts: Sequence[Attempt]) -> Attempt | None:
    """Returns the attempt for which a node is sent its desired state; None if there is none."""
    for each in reversed(attempts):
        if int(each.state) in UNAVAILABLE and not (each.has_succeeded or each.command_id):
            return each
    return None


def shown_attempts(facts: Facts, domain: str, subject: str) -> Iterator[node_pb2.NodeAttempt]:
    """Yields the attempts of a node as its viewers see them, the newest first.

    Of a domain that the node has left, they see only those whose layers it has brought along, and no reasons.
    """
    path = path_to(facts, domain)
    for each in reversed(attempts_in(facts, domain, subject).attempts):
        is_near = owner_of(each.rollout) in path
        if is_near or each.HasField("layer"):
            shown = node_pb2.NodeAttempt(
                rollout=each.rollout,
                state=enum_field_name(each, "state").lower(),
                reason=each.reason if is_near else "",
                begin_time=each.begin_time,
                update_time=each.update_time,
            )
            for part in each.wanted:
                shown.components.add(
                    name=part.name,
                    version=part.version,
                    config_hash=part.config_hash,
                    updater=part.updater,
                )
            yield shown


def outline_of(record: facts_pb2.NodeAttempts) -> bytes:
    """Returns what rollouts count of a node, as serialized `NodeAttempts`. Most nodes have it in common with many."""
    attempts = [
        (*_outlined(each), 0 if each.is_wave_by_id else each.wave, each.HasField("before"))
        for each in record.attempts
    ]
    return _outline(record.forgotten_target_rank, record.forgotten_command_rank, *attempts)


@lru_cache(maxsize=OUTLINES_KEPT)
def _outline(target_rank: int, command_rank: int, *attempts: tuple[Any, ...]) -> bytes:
    outline = facts_pb2.NodeAttempts(
        forgotten_target_rank=target_rank, forgotten_command_rank=command_rank
    )
    for *values, wave, has_before in attempts:
        added = outline.attempts.add(wave=wave, **dict(zip(_OUTLINED, values, strict=True)))
        if has_before:
            added.before.SetInParent()
    return outline.SerializeToString()


@lru_cache(maxsize=OUTLINES_KEPT)
def has_only_progressed(before: bytes, after: bytes) -> bool:
    """Tells whether two outlines differ, but only in attempts that have gone on well. That changes no layer."""
    old, new = map(facts_pb2.NodeAttempts.FromString, (before, after))
    for earlier, later in zip(old.attempts, new.attempts, strict=False):
        if int(earlier.state) in IN_PROGRESS and int(later.state) in (
            State.SOAKING,
            State.SUCCEEDED,
        ):
            earlier.state = later.state
    return before != after and old == new
