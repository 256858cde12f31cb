"""Finished moves that this controller coordinated: who may still write for a successor, and who came too late."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import Severity
from federation.events.identifiers import Lane
from federation.state.moves import is_after_cutoff
from federation.writes.moves import coordinated_moves
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import attention_pb2

#: How long a former parent may take to confirm the end of a move, in milliseconds. It needs one round trip.
CONFIRM_WITHIN_MS = 60_000

MOVE_NOT_CLOSED = AttentionKind(
    attention_pb2.ATTENTION_KIND_MOVE_NOT_CLOSED,
    weight=15,
    title="The move of {id} to {domain} is not closed",
    group="{count} moves in {domain} are not closed",
    group_step="get attention --kind move-not-closed --domain {domain}",
    from_log=False,
)
WRITES_NOT_MOVED = AttentionKind(
    attention_pb2.ATTENTION_KIND_WRITES_NOT_MOVED,
    weight=15,
    title="Late changes in {id} were not copied to {domain}",
    group="{count} moved sites in {domain} lack writes that came too late",
    group_step="get attention --kind writes-not-moved --domain {domain}",
    dated=False,
    from_log=False,
)


@probe()
def probe_moves(context: ProbeContext) -> Iterator[Condition]:
    """Checks each move that is done."""
    for move in coordinated_moves(context.replica.state):
        if move.HasField("end_time"):
            yield from _not_closed(context, move)
            yield from _not_moved(context, move)


def _not_closed(context: ProbeContext, move: DomainMove) -> Iterator[Condition]:
    end_ms = move.end_time.ToMilliseconds()
    if move.open_writers and context.now_ms - end_ms >= CONFIRM_WITHIN_MS:
        yield Condition(
            MOVE_NOT_CLOSED,
            move.successor,
            f"domains/{move.source}",
            Severity.MEDIUM,
            end_ms,
            f"what {', '.join(move.open_writers)} writes in {move.source} is still copied to {move.successor}, "
            "until it confirms the end of the move: link it. If it is lost or not trusted, run "
            f"`souverixctl federation move {move.source} --close`",
            f"souverixctl get move {move.source}",
        )


def _not_moved(context: ProbeContext, move: DomainMove) -> Iterator[Condition]:
    """Only time ends the item."""
    shown_from_ms = context.now_ms - context.limits.outcome_shown_for_s * 1000
    late = [
        stream.origin.controller
        for stream, held in context.replica.state.streams.items()
        if stream.domain == move.source
        and stream.lane is not Lane.AUDIT
        and is_after_cutoff(move, stream.origin, stream.lane, held.applied)
        and (held.index.time_ms_of(held.applied) or 0) > shown_from_ms
    ]
    if late:
        yield Condition(
            WRITES_NOT_MOVED,
            move.successor,
            f"domains/{move.source}",
            Severity.HIGH,
            context.now_ms,
            f"{min(late)} has written in {move.source} after its move was closed, and that is not copied: declare in "
            f"{move.successor} what is still wanted",
            f"souverixctl get audit --domain {move.source}",
        )
