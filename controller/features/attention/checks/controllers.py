"""Detects controller problems recorded in the event log: lost links, log rollbacks and dropped events."""

import math
from collections.abc import Iterable

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, Tracker, domain_check
from controller.fleet import recovery
from controller.fleet.attention.rules import Severity
from controller.fleet.connectivity.peer_links import SYNC_OVERDUE, SYNC_STALLED
from controller.fleet.connectivity.schedule import DEFAULT_FREQUENCY_S, OVERDUE_INTERVALS
from controller.fleet.log_rollback import (
    MAX_REPEATS_PER_RESTORE,
    format_dropped_count,
    format_dropped_event,
    format_omissions,
    get_latest_record,
    may_name_events,
)
from controller.fleet.state_view import committed_state, get_authority_table
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.hops import (
    CONTINUOUS,
    Hop,
    get_allowance_ms,
    get_controller_chain,
    get_recorded_down_since_ms,
    is_manual,
    recorded_link,
)
from controller.fleet.twin.progress import is_revoked
from federation.events import aspects
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, listens_to
from federation.state.dropped_events import is_client_write
from federation.state.lockout import VOIDED_REVOCATION_ADVICE
from federation.state.recovery import PREVIEW_COMMAND, may_have_children
from federation.writes.transfers import find_command_to_unblock_grants
from souverix.formatting import format_exact_duration
from souverix.internal.v1 import records_pb2
from souverix.v1 import attention_pb2, authority_pb2

CONTROLLER_DISCONNECTED = AttentionKind(
    attention_pb2.ATTENTION_KIND_CONTROLLER_DISCONNECTED,
    weight=20,
    title="The link to {id} is down",
    group_title="{count} controllers in {domain} are disconnected",
    group_next_step="get peers",
)

#: How often to recount a disconnected controller's nodes. Domain checks do not rerun when a node moves.
RECOUNT_INTERVAL_MS = 60_000


@domain_check(aspects.PEER_LINK)
def check_parent_link(context: CheckContext, domain: str) -> CheckResult:
    """Checks whether the link between a domain's controller and its parent is down.

    Uses the link state recorded by whichever endpoint is closer to this controller. The resulting attention item
    belongs to that endpoint's domain.
    """
    state_view, authority = context.state_view, get_authority_table(context.state_view)
    chain = get_controller_chain(authority, domain)
    record = authority.records.get(domain)
    if len(chain) < 2 or chain[-1][0] != domain or record is None:
        return CheckResult()
    (parent_domain, parent), (_, controller) = chain[-2:]
    is_upstream = authority.is_within(context.own_domain, domain)
    hop = Hop(controller, parent, domain) if is_upstream else Hop(parent, controller, domain)
    if is_manual(authority, hop):
        # Only the bundle ledger shows whether the bundles from an idle parent still arrive.
        is_monitored = not is_upstream and get_allowance_ms(authority, hop)
        return _check_air_gap(context, hop, parent_domain) if is_monitored else CheckResult()
    since_ms = get_recorded_down_since_ms(state_view, hop)
    if since_ms is None or is_revoked(committed_state(state_view), hop.far):
        return CheckResult()
    link = recorded_link(state_view, hop)
    due_ms = since_ms + _grace_period_ms(record, link)
    if context.now_ms < due_ms:
        return CheckResult(requeue_at_ms=None if math.isinf(due_ms) else int(due_ms))
    reason = link.reason.replace("_", " ") or "no reason was recorded"
    problem = "gets no current data from" if link.reason == SYNC_STALLED else "cannot reach"
    evidence = f" ({link.evidence} when detected)" if link.evidence else ""
    condition = Condition(
        CONTROLLER_DISCONNECTED,
        domain if is_upstream else parent_domain,
        f"controllers/{hop.far}",
        Severity.HIGH,
        since_ms,
        f"{hop.near} {problem} {hop.far}: {reason}{evidence}",
        "souverixctl federation status",
        nodes=0 if is_upstream else context.count_nodes(authority.list_subtree(domain)),
    )
    recount_ms = None if is_upstream else context.now_ms + RECOUNT_INTERVAL_MS
    return CheckResult((condition,), recount_ms)


def _check_air_gap(context: CheckContext, hop: Hop, parent_domain: str) -> CheckResult:
    """Checks whether a downstream manual link is overdue."""
    state_view, state = context.state_view, committed_state(context.state_view)
    past_state = None if state_view is state else state_view
    freshness = Freshness(state, context.own_domain, context.now_ms, historical_state=past_state)
    air_gap = freshness.find_air_gap(hop.domain)
    if air_gap is None and (known_ms := freshness.unreachable_since_ms(parent_domain)) is not None:
        # A nearer link has failed, so the item keeps the state that it had at the parent by then.
        air_gap = Freshness(state, parent_domain, known_ms, historical_state=past_state).find_air_gap(hop.domain)
    recheck_ms = context.now_ms + RECOUNT_INTERVAL_MS
    if air_gap is None or air_gap.hop != hop:
        # A nearer link may be overdue, and its recovery does not rerun this domain's checks.
        return CheckResult(requeue_at_ms=recheck_ms)
    if not air_gap.is_overdue:
        is_last_known = air_gap.overdue_ms is not None and air_gap.overdue_ms <= context.now_ms
        return CheckResult(requeue_at_ms=recheck_ms if is_last_known else air_gap.overdue_ms)
    frequency_s = state.authority.records[hop.domain].sync.frequency.seconds
    condition = Condition(
        CONTROLLER_DISCONNECTED,
        parent_domain,
        f"controllers/{hop.far}",
        Severity.HIGH,
        air_gap.overdue_ms or 0,
        f"the sync with air-gapped {hop.far} is overdue: {hop.near} expects a bundle from it every "
        f"{format_exact_duration(frequency_s)}",
        "souverixctl federation status",
        nodes=context.count_nodes(state.authority.list_subtree(hop.domain)),
    )
    return CheckResult((condition,), recheck_ms)


def _grace_period_ms(record: authority_pb2.AuthorityRecord, link: records_pb2.PeerLink) -> float:
    """Returns how long a parent link may be down before it is reported, in milliseconds.

    The period is infinite while a sync is scheduled, because only the link's endpoints can tell that the sync was
    missed, which they record as `SYNC_OVERDUE`.
    """
    mode = record.sync.mode
    if link.reason == SYNC_OVERDUE:
        return 0.0
    if link.HasField("next_sync_time"):
        return math.inf
    if mode in CONTINUOUS:
        return 0.0
    period_ms = record.sync.frequency.ToMilliseconds() or DEFAULT_FREQUENCY_S * 1000
    return OVERDUE_INTERVALS * period_ms


CONTROLLER_REVOKED = AttentionKind(
    attention_pb2.ATTENTION_KIND_CONTROLLER_REVOKED,
    weight=25,
    title="{id} is revoked",
    group_title="{count} controllers in {domain} are revoked",
    group_next_step="get controllers",
)

#: How often to check whether a revoked controller's successor has written its first event, which can be of any type.
SUCCESSOR_CHECK_INTERVAL_MS = 10_000


@domain_check(aspects.STREAM_REVOKED, aspects.PEER_LINK)
def check_revocation(context: CheckContext, domain: str) -> CheckResult:
    """Checks whether a domain's controller is revoked. The item ends when it is replaced, or the domain is retired."""
    state = committed_state(context.state_view)
    record = state.authority.records.get(domain)
    if record is None or not is_revoked(state, record.controller):
        return CheckResult()
    subject = f"controllers/{record.controller}"
    write = state.winner(Key(domain, subject, aspects.STREAM_REVOKED))
    if write is None:
        return CheckResult()
    remedy = "it is replaced"
    next_step = f"souverixctl create token {record.parent} --child {domain} --replace --reason revoked"
    if next(state.keys.unrevoked_keys(domain, state.authority), None):
        remedy = "its replacement, which has a new key, has synced over the network or by bundle"
        next_step = "souverixctl get peers"
    elif command := find_command_to_unblock_grants(state, domain):
        remedy += ". Key grants are waiting for an authority transfer, so first repeat it if it was lost"
        next_step = command
    if record.controller in state.authority.list_upstream_controllers(state.controller):
        remedy += f"; {VOIDED_REVOCATION_ADVICE}"
    condition = Condition(
        CONTROLLER_REVOKED,
        domain,
        subject,
        Severity.HIGH,
        hlc_to_ms(write.hlc),
        f"{record.controller} was revoked by {write.principal} ({write.body().reason}). The nodes in "
        f"{domain} are unknown until {remedy}",
        next_step,
        nodes=context.count_nodes(state.authority.list_subtree(domain)),
    )
    return CheckResult((condition,), context.now_ms + SUCCESSOR_CHECK_INTERVAL_MS)


LOG_ROLLED_BACK = AttentionKind(
    attention_pb2.ATTENTION_KIND_LOG_ROLLED_BACK,
    weight=20,
    title="The event log of {id} was rolled back",
    group_title="{count} controllers in {domain} had their event log rolled back",
    group_next_step="get conflicts --domain {domain} --open",
)


@domain_check(aspects.LOG_ROLLED_BACK)
def check_log_rollback(context: CheckContext, domain: str) -> CheckResult:
    """Checks whether the event log of a domain's controller was recently rolled back, for example by a restore.

    A single rollback has low severity, because lost events and conflicts are reported separately. The item expires
    after a fixed time, unless it is the only item for an unfinished recovery.
    """
    authority = get_authority_table(context.state_view)
    record = authority.records.get(domain)
    controller = record.controller if record is not None else ""
    rollback = get_latest_record(context.state_view, domain)
    if rollback is None:
        return CheckResult()
    since_ms = rollback.time.ToMilliseconds()
    end_ms = since_ms + int(context.limits.outcome_shown_for_s * 1000)
    is_recovering_leaf = (
        not rollback.HasField("end_time")
        and authority.is_within(domain, context.own_domain)
        and not may_have_children(authority, domain)
    )
    if context.now_ms >= end_ms and not is_recovering_leaf:
        return CheckResult()
    severity, consequence = Severity.LOW, "The controller recovers missing events from its peers"
    next_step = f"souverixctl get conflicts --domain {domain} --open"
    if is_recovering_leaf:
        consequence += ". Granting access and renewing user certificates require the restore proof until "
        if record is not None and record.parent:
            consequence += "it has caught up with its parent, or "
        else:
            next_step = PREVIEW_COMMAND
        consequence += "an administrator confirms its membership"
    if rollback.repeats > MAX_REPEATS_PER_RESTORE:
        severity = Severity.HIGH
        consequence = "This has happened repeatedly, so a clone of the controller may be running; stop the clone"
    condition = Condition(
        LOG_ROLLED_BACK,
        domain,
        f"controllers/{controller}",
        severity,
        since_ms,
        f"the event log of {controller} was rolled back to an earlier copy and continues as "
        f"incarnation {rollback.incarnation}. {consequence}",
        next_step,
    )
    return CheckResult((condition,), None if is_recovering_leaf else end_ms)


RECOVERY_MODE = AttentionKind(
    attention_pb2.ATTENTION_KIND_RECOVERY_MODE,
    weight=25,
    title="{id} is in recovery mode",
    group_title="{count} controllers are in recovery mode in {domain}",
    group_next_step="get attention --kind recovery-mode --domain {domain}",
)


@domain_check(aspects.LOG_ROLLED_BACK)
def check_recovery_mode(context: CheckContext, domain: str) -> CheckResult:
    """Checks whether this controller or a downstream controller is in recovery mode."""
    authority_table = get_authority_table(context.state_view)
    since_ms = recovery.recovering_since_ms(context.state_view, domain)
    if since_ms is None or not authority_table.is_within(domain, context.own_domain):
        return CheckResult()
    record = authority_table.records[domain]
    catch_up_clause = "it has caught up with its parent, or " if record.parent else ""
    condition = Condition(
        RECOVERY_MODE,
        domain,
        f"controllers/{record.controller}",
        Severity.CRITICAL,
        since_ms,
        f"{record.controller} was restored from a backup and may trust controllers that have since "
        f"been removed. It rejects new domains, controllers and domain secrets until {catch_up_clause}an "
        "administrator confirms its membership list with the restore proof",
        PREVIEW_COMMAND,
    )
    return CheckResult((condition,))


EVENTS_DROPPED = AttentionKind(
    attention_pb2.ATTENTION_KIND_EVENTS_DROPPED,
    weight=25,
    title="Events are missing in {domain} after a restore or revocation",
    group_title="{count} controllers in {domain} dropped or voided events",
    group_next_step="get attention --kind events-dropped --domain {domain}",
)

#: How long dropped events are reported: 30 days, so that the loss is still visible after a long absence.
DROPPED_EVENTS_ITEM_TTL_MS = 30 * 86_400_000

#: Maximum number of dropped events listed in an item. The audit entry lists more.
MAX_LISTED_DROPS = 3


class DroppedEventsTracker(Tracker):
    """Checks the reports of dropped or voided events. A source is "{domain}/{subject}".

    Every controller on a domain's path reports the same loss, so a report is hidden while an ancestor's report covers
    it. A descendant's report never hides another, because the descendant may be compromised. Neither does a report in
    another domain, which has different readers.
    """

    @listens_to(aspects.DROPPED_EVENTS)
    def affected_sources(self, applied: AppliedCommit) -> Iterable[str]:
        """Yields the changed reports, and the reports that they may cover."""
        for key in applied.select_keys(aspects.DROPPED_EVENTS):
            for affected in (key, *self._get_keys_on_path(key).values()):
                yield f"{key.domain}/{affected.subject}"

    def all_sources(self, context: CheckContext) -> Iterable[str]:
        """Yields all reports."""
        state = committed_state(self.state_view)
        for domain in list(get_authority_table(self.state_view).records):
            yield from (f"{domain}/{subject}" for subject in state.iter_subjects(domain, "drops"))

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Checks a report. Its item ends when the events are recovered, or after 30 days."""
        domain, _, subject = source.partition("/")
        key = Key(domain, subject, aspects.DROPPED_EVENTS)
        write = self.state_view.winner(key)
        if write is None or not write.body().events or context.now_ms >= _get_expiry_ms(write):
            return CheckResult()
        for controller, upstream_key in self._get_keys_on_path(key).items():
            if controller == write.origin.controller:
                break
            upstream = self.state_view.winner(upstream_key)
            if (
                upstream is not None
                and upstream.origin.controller == controller
                and context.now_ms < _get_expiry_ms(upstream)
                and _covers(upstream.body(), write.body())
            ):
                return CheckResult((), _get_expiry_ms(upstream))
        return CheckResult((_build_drop_condition(context, domain, write),), _get_expiry_ms(write))

    def _get_keys_on_path(self, key: Key) -> dict[str, Key[records_pb2.DroppedEvents]]:
        """Returns the key of the corresponding report of each controller on the domain's path, from the root down."""
        suffix = key.subject.removeprefix("drops/").partition("/")[2]
        controllers = get_authority_table(self.state_view).controllers_on_path(key.domain)
        return {
            controller: Key(key.domain, f"drops/{controller}/{suffix}", aspects.DROPPED_EVENTS)
            for controller in reversed(controllers)
        }


def _get_expiry_ms(report: Write) -> int:
    return hlc_to_ms(report.hlc) + DROPPED_EVENTS_ITEM_TTL_MS


def _covers(report: records_pb2.DroppedEvents, other: records_pb2.DroppedEvents) -> bool:
    """Returns whether `other` adds nothing to `report`. A report that omits events is covered only by an equal one."""
    if other.truncated or other.late_batch_limit_reached or other.count > len(other.events):
        return report == other
    events = {event.SerializeToString() for event in report.events}
    return all(event.SerializeToString() in events for event in other.events)


def _build_drop_condition(context: CheckContext, domain: str, write: Write[records_pb2.DroppedEvents]) -> Condition:
    """Describes a controller's report of dropped or voided events."""
    drop_record = write.body()
    event_list = ""
    if is_named := may_name_events(context.state_view, domain, drop_record):
        event_list = ": " + "; ".join(map(format_dropped_event, drop_record.events[:MAX_LISTED_DROPS]))
        event_list += "; …" if drop_record.count > MAX_LISTED_DROPS else ""
    severity, count = Severity.HIGH, format_dropped_count(drop_record)
    if drop_record.voided:
        advice = "Repeat the legitimate changes"
        if not any(map(is_client_write, drop_record.events)):
            severity, advice = Severity.LOW, "All of them are automatic records"
        message = (
            f"{write.origin.controller} voided {count} of the events in domain {drop_record.domain} "
            f"because a controller was revoked or its key was retired{event_list}. {advice}"
        )
    else:
        message = (
            f"{write.origin.controller} dropped events from domain {drop_record.domain} after a restore and "
            f"has not recovered {count} of them{event_list}. If they are still missing after the "
            "controller that wrote them has reconnected, reapply the changes"
        )
    return Condition(
        EVENTS_DROPPED,
        domain,
        write.subject,
        severity,
        hlc_to_ms(write.hlc),
        message + format_omissions(drop_record, write.origin.controller, is_named=is_named),
        f"souverixctl get audit --domain {domain} --reason-code EVENTS_DROPPED -o yaml",
    )
