"""Problems that controllers record in the log: links that are down, restored logs, and dropped events."""

from __future__ import annotations

import math

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.fact_check import CheckContext, domain_check, subject_check
from controller.fleet import recovery
from controller.fleet.attention.rules import Severity
from controller.fleet.connectivity.peer_links import SYNC_OVERDUE
from controller.fleet.connectivity.schedule import DEFAULT_FREQUENCY_S, OVERDUE_INTERVALS
from controller.fleet.facts import committed_state, get_authority_table
from controller.fleet.set_back import (
    MAX_REPEATS_PER_RESTORE,
    format_dropped_count,
    format_dropped_event,
    rollback_record_key,
)
from controller.fleet.twin.hops import (
    CONTINUOUS,
    Hop,
    controller_chain,
    recorded_down_since_ms,
    recorded_link,
)
from federation.events import aspects
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.v1 import attention_pb2, authority_pb2

CONTROLLER_DISCONNECTED = AttentionKind(
    attention_pb2.ATTENTION_KIND_CONTROLLER_DISCONNECTED,
    weight=20,
    title="The link to {id} is down",
    group="{count} controllers are cut off in {domain}",
    group_step="get peers",
)


@domain_check(aspects.PEER_LINK)
def check_parent_link(context: CheckContext, domain: str) -> CheckResult:
    """Finds that the link between a domain's controller and its parent is down. Uses the record of the end that is
    nearer to this controller. The item belongs to the domain of that end.
    """
    facts, authority = context.facts, get_authority_table(context.facts)
    chain = controller_chain(authority, domain)
    record = authority.records.get(domain)
    if len(chain) < 2 or chain[-1][0] != domain or record is None:
        return CheckResult()
    (parent_domain, parent), (_, controller) = chain[-2:]
    upwards = authority.is_within(context.own_domain, domain)
    hop = Hop(controller, parent, domain) if upwards else Hop(parent, controller, domain)
    since_ms = recorded_down_since_ms(facts, hop)
    if since_ms is None:
        return CheckResult()
    link = recorded_link(facts, hop)
    due_ms = since_ms + _grace_period_ms(record, link)
    if context.now_ms < due_ms:
        return CheckResult(requeue_at_ms=None if math.isinf(due_ms) else int(due_ms))
    reason = link.reason.replace("_", " ") or "no reason was recorded"
    evidence = f" ({link.evidence} at detection)" if link.evidence else ""
    nodes = 0
    if not upwards:
        subjects = committed_state(facts).table.subjects
        nodes = sum(
            len(subjects.get((below, "nodes"), ())) for below in authority.subtree_of(domain)
        )
    condition = Condition(
        CONTROLLER_DISCONNECTED,
        domain if upwards else parent_domain,
        f"controllers/{hop.far}",
        Severity.HIGH,
        since_ms,
        f"{hop.near} cannot reach {hop.far}: {reason}{evidence}",
        "souverixctl federation status",
        nodes=nodes,
    )
    return CheckResult((condition,))


def _grace_period_ms(record: authority_pb2.AuthorityRecord, link: facts_pb2.PeerLink) -> float:
    """Returns how long a controller may be without its parent before this is an item; forever in manual mode.

    Only the end of a link knows whether a periodic sync has come, so only its record makes the sync overdue.
    """
    mode = record.sync.mode
    if link.reason == SYNC_OVERDUE:
        return 0.0
    if mode == authority_pb2.SYNC_MODE_MANUAL or link.HasField("next_sync_time"):
        return math.inf
    if mode in CONTINUOUS:
        return 0.0
    period_ms = record.sync.frequency.ToMilliseconds() or DEFAULT_FREQUENCY_S * 1000
    return OVERDUE_INTERVALS * period_ms


LOG_ROLLED_BACK = AttentionKind(
    attention_pb2.ATTENTION_KIND_LOG_ROLLED_BACK,
    weight=20,
    title="The log of {id} was set back",
    group="{count} logs of controllers were set back in {domain}",
    group_step="get conflicts --domain {domain} --open",
)


@domain_check(aspects.LOG_ROLLED_BACK)
def check_log_rollback(context: CheckContext, domain: str) -> CheckResult:
    """Finds that the log of a domain's controller was set back, as by a restore. Only time ends the item.

    One restore is a notice that pages nobody: lost events and conflicts have items of their own.
    """
    record = get_authority_table(context.facts).records.get(domain)
    controller = record.controller if record is not None else ""
    write = context.facts.winner(rollback_record_key(domain, controller))
    if write is None:
        return CheckResult()
    rollback = write.body()
    since_ms = rollback.time.ToMilliseconds()
    end_ms = since_ms + int(context.limits.outcome_shown_for_s * 1000)
    if context.now_ms >= end_ms:
        return CheckResult()
    severity, consequence = Severity.LOW, "and takes back what its peers hold"
    if rollback.repeats > MAX_REPEATS_PER_RESTORE:
        severity = Severity.HIGH
        consequence = "again and again: a copy of it seems to run elsewhere; stop one of them"
    condition = Condition(
        LOG_ROLLED_BACK,
        domain,
        f"controllers/{controller}",
        severity,
        since_ms,
        f"the log of {controller} was set back to an earlier copy; it went on under incarnation "
        f"{rollback.incarnation}, {consequence}",
        f"souverixctl get conflicts --domain {domain} --open",
    )
    return CheckResult((condition,), end_ms)


RECOVERY_MODE = AttentionKind(
    attention_pb2.ATTENTION_KIND_RECOVERY_MODE,
    weight=25,
    title="{id} is in recovery mode",
    group="{count} controllers are in recovery mode in {domain}",
    group_step="get attention --kind recovery-mode --domain {domain}",
)


@domain_check(aspects.LOG_ROLLED_BACK)
def check_recovery_mode(context: CheckContext, domain: str) -> CheckResult:
    """Finds that this controller, or one below it, is in recovery mode."""
    tree = get_authority_table(context.facts)
    since_ms = recovery.recovering_since_ms(context.facts, domain)
    if since_ms is None or not tree.is_within(domain, context.own_domain):
        return CheckResult()
    record = tree.records[domain]
    catch_up = "it has caught up with its parent, or " if record.parent else ""
    condition = Condition(
        RECOVERY_MODE,
        domain,
        f"controllers/{record.controller}",
        Severity.CRITICAL,
        since_ms,
        f"{record.controller} was restored, and may trust controllers that were excluded after the backup. It rejects "
        f"new domain secrets and new controllers until {catch_up}an administrator confirms the membership there",
        recovery.PREVIEW_COMMAND,
    )
    return CheckResult((condition,))


EVENTS_DROPPED = AttentionKind(
    attention_pb2.ATTENTION_KIND_EVENTS_DROPPED,
    weight=25,
    title="Events are missing in {domain} after a restore",
    group="{count} controllers have dropped events that have not come back in {domain}",
    group_step="get attention --kind events-dropped --domain {domain}",
)

#: How long dropped events are an item: 30 days, so that a loss outlasts a holiday.
DROPS_SHOWN_FOR_MS = 30 * 86_400_000

#: Number of dropped events that an item names. The audit entry names more.
DROPS_NAMED = 3


@subject_check("drops")
def check_dropped_events(context: CheckContext, domain: str, subject: str) -> CheckResult:
    """Checks a controller's record of the events that it dropped. The item ends when they are back, or with time."""
    write = context.facts.winner(Key(domain, subject, aspects.DROPPED_EVENTS))
    if write is None or not (dropped := write.body()).events:
        return CheckResult()
    since_ms = hlc_to_ms(write.stamp)
    if context.now_ms >= (end_ms := since_ms + DROPS_SHOWN_FOR_MS):
        return CheckResult()
    named = "; ".join(map(format_dropped_event, dropped.events[:DROPS_NAMED]))
    condition = Condition(
        EVENTS_DROPPED,
        domain,
        subject,
        Severity.HIGH,
        since_ms,
        f"{write.origin.controller} dropped events of {dropped.domain} after a restore, and "
        f"{format_dropped_count(dropped)} did not come back: {named}{'; …' if dropped.count > DROPS_NAMED else ''}. "
        "If their writer is linked and this item stays, make these changes again",
        f"souverixctl get audit --domain {domain} --reason-code EVENTS_DROPPED -o yaml",
    )
    return CheckResult((condition,), end_ms)
