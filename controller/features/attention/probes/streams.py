"""Detects event streams from other controllers that are quarantined or cannot be applied yet."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe, quantize_extent
from controller.fleet.attention.rules import AttentionLimits, Severity
from federation.rules.acceptance import CONTEXT_UNKNOWN
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED, KEY_UNKNOWN
from federation.rules.restrictions import STREAM_REVOKED
from federation.rules.streams import StreamState
from federation.state.name_collisions import is_blocked_by_collision
from federation.state.state import FederationState
from federation.writes.receive import GENERATION_NOT_GRANTED
from federation.writes.transfers import find_missing_transfer, format_transfer_command
from souverix.v1 import attention_pb2

STREAM_QUARANTINED = AttentionKind(
    attention_pb2.ATTENTION_KIND_STREAM_QUARANTINED,
    weight=25,
    title="Events from {id} are quarantined",
    group_title="{count} event streams in {domain} have quarantined events",
    group_next_step="get streams",
    has_start_time=False,
    from_log=False,
)
STREAM_WAITING = AttentionKind(
    attention_pb2.ATTENTION_KIND_STREAM_WAITING,
    weight=10,
    title="Events from {id} cannot be applied yet",
    group_title="{count} event streams in {domain} cannot be applied yet",
    group_next_step="get streams",
    from_log=False,
)

_MISSING_DOMAIN_ADVICE = "; if a restore or revocation removed the domain, create it again"


@probe()
def probe_streams(context: ProbeContext) -> Iterator[Condition]:
    """Checks all event streams in this controller's log."""
    return check_streams(context.replica.state, context.domain, context.limits, context.now_ms)


def check_streams(state: FederationState, domain: str, limits: AttentionLimits, now_ms: int) -> Iterator[Condition]:
    """Reports event streams that are quarantined, have rejected batches, or are waiting for a key or grant.

    Args:
        state: The replicated state whose streams are checked.
        domain: This controller's domain, under which the items are filed.
        limits: Provides the time that a stream may wait before it is reported.
    """
    grace_period_ms = limits.stream_waits_after_s * 1000
    for stream in sorted(state.blocked.union(state.quarantined, state.evidence)):
        if (progress := state.streams.get(stream)) is None:
            if all(batch.reason != GENERATION_NOT_GRANTED for batch in state.evidence[stream].values()):
                continue
            progress = StreamState(0, b"")
        # The events of a revoked controller need no decision, and are reported as voided.
        rejected_count = sum(
            not batch.discarded and batch.reason != STREAM_REVOKED for batch in state.evidence.get(stream, {}).values()
        )
        is_quarantined = progress.quarantine_reason not in ("", STREAM_REVOKED) or rejected_count > 0
        if not (progress.waiting or is_quarantined) or is_blocked_by_collision(state, stream):
            continue
        if stream.domain in state.authority.retired:
            continue
        controller, incarnation = stream.origin
        lane = stream.lane.name.lower()
        subject = f"streams/{stream.domain}/{controller}/{incarnation}/{lane}"
        description = f"events from {controller} for domain {stream.domain}"
        next_step = f"souverixctl get unapplied-batches --domain {stream.domain}"
        first_unapplied_ms = progress.index.commit_time_ms(progress.applied + 1)
        # A batch can be accepted only in a domain of the tree.
        is_domain_missing = state.authority.get_path(stream.domain) is None
        if is_quarantined:
            last_received_ms = progress.index.commit_time_ms(progress.received)
            reason = progress.quarantine_reason or "batches were rejected and are retained as evidence"
            if reason == KEY_SUPERSEDED and is_domain_missing:
                reason += _MISSING_DOMAIN_ADVICE
            elif reason == KEY_SUPERSEDED:
                reason += "; if a restore lost the batches before a key change, confirm who wrote them and accept them"
            yield Condition(
                STREAM_QUARANTINED,
                domain,
                subject,
                Severity.CRITICAL if progress.quarantine_reason else Severity.HIGH,
                first_unapplied_ms or last_received_ms or now_ms,
                f"{description} are quarantined: {reason}",
                next_step,
                quantize_extent(rejected_count + len(progress.waiting)),
            )
        elif is_domain_missing and state.voided.streams.get(stream, 0) >= progress.received:
            continue  # The domain's declaration is void and will never arrive, so `events-dropped` reports the events.
        elif first_unapplied_ms is not None and now_ms - first_unapplied_ms >= grace_period_ms:
            message = f"{description} cannot be applied yet: {progress.waiting_reason}"
            if (record := find_missing_transfer(state, stream)) is not None:
                message += f"; a transfer of {record.domain} is missing, so repeat it if it was lost"
                next_step = format_transfer_command(record)
            elif is_domain_missing:
                message += _MISSING_DOMAIN_ADVICE
            elif progress.waiting_reason in (KEY_UNKNOWN, KEY_NOT_VALID):
                message += "; if the key grant was lost, confirm who wrote the batches and accept them"
                message += ", or discard them if they are forged"
            kind, severity = STREAM_WAITING, Severity.MEDIUM
            if progress.waiting_reason == CONTEXT_UNKNOWN:
                severity = Severity.HIGH
                message += (
                    "; they claim to supersede upstream events that have not arrived, which a stolen "
                    "controller can cause. Revoke that controller, or unblock the stream with "
                    "`souverixctl federation discard-batch`"
                )
            yield Condition(kind, domain, subject, severity, first_unapplied_ms, message, next_step)
