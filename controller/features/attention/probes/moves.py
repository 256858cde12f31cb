"""Detects stalled domain moves, writers that have not confirmed a move, and writes after the cutoff."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import FormerDomain, Signals
from controller.replica.node_rules import get_current_freshness
from federation.events.aspects import MOVE_REPLY
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key, Lane
from federation.rules.keys import index_stream_ends
from federation.state.digests import MERGED_LANES
from federation.state.moves import (
    COLLECTION,
    find_outgoing_move,
    get_known_moves,
    is_after_cutoff,
    is_trusted_move,
    list_source_ends,
    stream_name,
)
from federation.state.state import FederationState
from federation.writes.moves import COPYING_PHASES, OPEN_PHASES, MovePhase, coordinated_moves, has_revoked_key
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import attention_pb2

#: Time allowed for a former parent to confirm that a move has finished, which needs one round trip.
CONFIRM_WITHIN_MS = 60_000

#: Time after which an unfinished move is reported.
FINISH_WITHIN_MS = 900_000

#: Number of the most recent moves into a rejected controller's subtree that its item lists.
MAX_LISTED_ARRIVALS = 3

MOVE_STALLED = AttentionKind(
    attention_pb2.ATTENTION_KIND_MOVE_STALLED,
    weight=20,
    title="The move of {id} has not finished",
    group_title="{count} domain moves in {domain} have not finished",
    group_next_step="get attention --kind move-stalled --domain {domain}",
    from_log=False,
)
MOVE_NOT_CLOSED = AttentionKind(
    attention_pb2.ATTENTION_KIND_MOVE_NOT_CLOSED,
    weight=15,
    title="The move of {id} to {domain} has not been finalized",
    group_title="{count} domain moves in {domain} have not been finalized",
    group_next_step="get attention --kind move-not-closed --domain {domain}",
    from_log=False,
)
WRITES_NOT_MOVED = AttentionKind(
    attention_pb2.ATTENTION_KIND_WRITES_NOT_MOVED,
    weight=15,
    title="Late changes in {id} were not copied to {domain}",
    group_title="{count} moved sites in {domain} have late changes that were not copied",
    group_next_step="get attention --kind writes-not-moved --domain {domain}",
    has_start_time=False,
    from_log=False,
)


@probe()
def probe_moves(context: ProbeContext) -> Iterator[Condition]:
    """Checks each move that this controller coordinated, and the sites that a move has left without a controller."""
    for condition in check_abandoned_sources(context.replica.state):
        if get_current_freshness(context.replica).is_reachable(condition.domain) is False:
            yield condition
    for move in coordinated_moves(context.replica.state):
        yield from check_progress(context.replica.state, move, context.now_ms)
        if move.HasField("end_time"):
            yield from check_open_writers(move, context.now_ms)
            yield from _check_late_writes(context, move)


def check_progress(state: FederationState, move: DomainMove, now_ms: int) -> Iterator[Condition]:
    """Reports a move that is overdue or cannot finish, with the command that ends it."""
    phase, start_ms = MovePhase(move.phase), move.start_time.ToMilliseconds()
    if phase not in OPEN_PHASES:
        return
    message = f"the move under {move.parent} is still in phase {phase.name}; "
    if has_revoked_key(state, move):
        message += f"its successor must not keep the revoked signing key of {move.source}, so "
    elif now_ms - start_ms >= FINISH_WITHIN_MS:
        message += f"unless you can fix the cause that `souverixctl get move {move.source}` shows, "
    else:
        return
    if phase in COPYING_PHASES and move.successor in state.authority.records:
        message += (
            f"retire {move.successor}, which cancels the move. If the site already runs as {move.successor}, "
            "you must then rebuild its controller"
        )
        next_step = f"souverixctl federation retire {move.successor} --reason move-stalled"
    else:
        message += "cancel the move"
        next_step = f"souverixctl federation move {move.source} --cancel"
    yield Condition(MOVE_STALLED, move.ancestor, f"domains/{move.source}", Severity.HIGH, start_ms, message, next_step)


def check_abandoned_sources(state: FederationState) -> Iterator[Condition]:
    """Reports the domains whose controllers stopped writing for a move that is cancelled or lost, and never resumed."""
    for domain in state.table.domains_of_kind.get(COLLECTION, ()):
        record = state.authority.records.get(domain)
        if record is None or find_outgoing_move(state, domain):
            continue
        ends = list_source_ends(state, DomainMove(source=domain), [record.controller])
        for subject in state.iter_subjects(domain, COLLECTION):
            reply = state.winner(Key(domain, subject, MOVE_REPLY))
            if reply is None or not reply.body().HasField("closed"):
                continue
            closed = {
                stream_name(stream.origin, stream.lane): end.last_sequence
                for stream, end in index_stream_ends(record.controller, reply.body().closed.ends).items()
                if stream.domain == domain
            }
            closed[stream_name(reply.origin, Lane.CONTROL)] = reply.sequence
            if all(closed.get(name, 0) >= sequence for name, sequence in ends.items()):
                yield Condition(
                    MOVE_STALLED,
                    domain,
                    f"domains/{domain}",
                    Severity.HIGH,
                    hlc_to_ms(reply.hlc),
                    f"the move was cancelled or lost, and {record.controller} has not returned. If the site "
                    f"already runs as the successor, rebuild its controller as {domain}",
                    f"souverixctl create token {record.parent} --child {domain} --replace --reason move-stalled",
                )
                break


def format_rebuild_advice(state: FederationState, domain: str, signals: Signals) -> str:
    """Returns the sentences to append to the item of a controller that its parent rejects, or "" if no site moved.

    The site's host is the only witness of a move whose records are all lost. A site that has moved into the subtree of
    `domain` is still accepted by its own parent, so this controller reports for that site too.
    """
    get_path = state.authority.get_path
    arrivals = [
        move
        for move in get_known_moves(state)
        if domain in (get_path(move.successor) or ())[:-1]
        and domain not in (get_path(move.source) or ())
        and is_trusted_move(state, move)
    ]
    own_advice = "".join(
        f". This site has moved from {former.domain}. If the root still lists {former.domain} and this controller "
        "cannot be admitted, the move has failed: stop this controller, and rebuild it with a token from "
        f"`souverixctl create token FORMER_PARENT --child {former.domain} --replace --reason move-stalled`"
        for former in signals.read(FormerDomain)
    )
    return own_advice + "".join(
        f". If the root still lists {move.source}, that site already runs as {move.successor}, and this controller "
        "cannot be admitted, the move has failed: rebuild the site's controller with a token from "
        f"`souverixctl create token FORMER_PARENT --child {move.source} --replace --reason move-stalled`"
        for move in arrivals[-MAX_LISTED_ARRIVALS:]
    )


def check_open_writers(move: DomainMove, now_ms: int) -> Iterator[Condition]:
    """Reports controllers that have not confirmed a completed domain move in time."""
    end_ms = move.end_time.ToMilliseconds()
    if move.open_writers and now_ms - end_ms >= CONFIRM_WITHIN_MS:
        yield Condition(
            MOVE_NOT_CLOSED,
            move.successor,
            f"domains/{move.source}",
            Severity.MEDIUM,
            end_ms,
            f"writes by {', '.join(move.open_writers)} in {move.source} are still being copied to "
            f"{move.successor}; reconnect each listed controller so that it can confirm the move. If "
            f"a controller is lost or untrusted, run `souverixctl federation move {move.source} "
            "--close`",
            f"souverixctl get move {move.source}",
        )


def _check_late_writes(context: ProbeContext, move: DomainMove) -> Iterator[Condition]:
    """Reports writes to the source domain after the move was closed. The item expires after a fixed time."""
    window_start_ms = context.now_ms - context.limits.outcome_shown_for_s * 1000
    state = context.replica.state
    streams = state.stream_directory.list_streams([move.source])
    late_writers = [
        stream.origin.controller
        for stream, progress in ((stream, state.streams[stream]) for stream in streams)
        if stream.lane in MERGED_LANES
        and is_after_cutoff(state, move, stream.origin, stream.lane, progress.applied)
        and (progress.index.commit_time_ms(progress.applied) or 0) > window_start_ms
    ]
    if late_writers:
        yield Condition(
            WRITES_NOT_MOVED,
            move.successor,
            f"domains/{move.source}",
            Severity.HIGH,
            context.now_ms,
            f"{min(late_writers)} wrote to {move.source} after the move was closed, or its writes there cannot be "
            f"verified since a restore. Such changes are not copied; reapply any that are still needed in "
            f"{move.successor}",
            f"souverixctl get audit --domain {move.source}",
        )
