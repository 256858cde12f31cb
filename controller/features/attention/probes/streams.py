"""Streams of other controllers whose events this controller does not apply."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe, rough_extent
from controller.fleet.attention.rules import AttentionLimits, Severity
from federation.rules.bounds import STREAM_SEALED
from federation.state.names import is_stranded
from federation.state.state import FederationState
from souverix.v1 import attention_pb2

STREAM_QUARANTINED = AttentionKind(
    attention_pb2.ATTENTION_KIND_STREAM_QUARANTINED,
    weight=25,
    title="Events of {id} are in quarantine",
    group="{count} streams have runs in quarantine in {domain}",
    group_step="get streams",
    dated=False,
    from_log=False,
)
STREAM_WAITING = AttentionKind(
    attention_pb2.ATTENTION_KIND_STREAM_WAITING,
    weight=10,
    title="Events of {id} cannot take effect yet",
    group="{count} streams wait in {domain}",
    group_step="get streams",
    from_log=False,
)


@probe()
def probe_streams(context: ProbeContext) -> Iterator[Condition]:
    """Checks all streams of this controller's log."""
    return check_streams(context.replica.state, context.domain, context.limits, context.now_ms)


def check_streams(
    state: FederationState, domain: str, limits: AttentionLimits, now_ms: int
) -> Iterator[Condition]:
    """Yields streams that are quarantined, that had runs refused, or that wait for a key or a grant."""
    grace_period_ms = limits.stream_waits_after_s * 1000
    for stream, progress in state.streams.items():
        refused = state.evidence.undecided(stream)
        quarantined = progress.quarantine_reason not in ("", STREAM_SEALED) or refused > 0
        if not (progress.waiting or quarantined) or is_stranded(state, stream):
            continue
        if stream.domain in state.authority.retired:
            continue
        controller, incarnation = stream.origin
        lane = stream.lane.name.lower()
        subject = f"streams/{stream.domain}/{controller}/{incarnation}/{lane}"
        events = f"what {controller} wrote of {stream.domain}"
        step = f"souverixctl get unapplied-batches --domain {stream.domain}"
        first_ms = progress.index.time_ms_of(progress.applied + 1)
        if quarantined:
            last_ms = progress.index.time_ms_of(progress.received)
            reason = progress.quarantine_reason or "runs were refused and are kept as evidence"
            yield Condition(
                STREAM_QUARANTINED,
                domain,
                subject,
                Severity.CRITICAL if progress.quarantine_reason else Severity.HIGH,
                first_ms or last_ms or now_ms,
                f"{events} is in quarantine: {reason}",
                step,
                rough_extent(refused + len(progress.waiting)),
            )
        elif first_ms is not None and now_ms - first_ms >= grace_period_ms:
            message = f"{events} waits: {progress.waiting_reason}"
            kind, severity = STREAM_WAITING, Severity.MEDIUM
            yield Condition(kind, domain, subject, severity, first_ms, message, step)
