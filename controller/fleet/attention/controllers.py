"""Finds the problems of controllers, and those that one controller sees of others.

These are links, clocks, streams, backlogs of nodes, callers with revoked certificates, a superseded root, full disks,
and certificates that are not renewed. An item belongs to the domain of the controller that sees it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from controller.fleet.attention.conditions import CheckResult, Condition, Kind, Severity
from controller.fleet.attention.rules import Limits
from controller.fleet.facts import Facts, authority_in, state_of
from controller.fleet.revocation.entries import RevokedCaller
from controller.fleet.set_back import (
    REPEATS_OF_A_REPAIR,
    format_dropped_count,
    format_dropped_event,
    key_of,
)
from controller.fleet.twin.hops import (
    CONTINUOUS,
    Hop,
    link_key,
    recorded_down_since_ms,
    speakers,
)
from federation.events.chain import key_id_of
from federation.events.clock import wall_ms_of
from federation.events.identifiers import Key
from federation.rules.bounds import STREAM_SEALED
from federation.state.names import is_stranded
from federation.state.state import State
from souverix.internal.v1 import facts_pb2
from souverix.v1 import authority_pb2

#: Next steps.
STATUS, PEERS = "souverixctl federation status", "souverixctl federation peers"

#: A periodic session is overdue after this many intervals without one: one session may be missed.
OVERDUE_INTERVALS = 2.0

#: Default interval of periodic sessions: 15 minutes.
DEFAULT_PERIOD_MS = 900_000


#: A child that has used this share of a limit is an item of attention, before anything waits.
NEAR_LIMIT = 0.8

#: How long dropped events are an item of attention: 30 days, so that a loss outlasts a holiday.
DROPS_SHOWN_FOR_MS = 30 * 86_400_000

#: Number of dropped events that an item names. The audit entry names more.
DROPS_NAMED = 3


@dataclass(frozen=True, slots=True)
class PeerSignals:
    """What a controller knows about a linked controller."""

    controller: str
    #: Age of the oldest event that the peer has not acknowledged, and the number of such events.
    behind_ms: int = 0
    events: int = 0
    skew_ms: int | None = None


@dataclass(frozen=True, slots=True)
class LimitSignal:
    """How much a child domain has used of what it may send to its parent."""

    child: str
    #: The largest share of a limit that is used.
    share: float
    #: Why data waits at the child, for each limit that is used up.
    waits: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class BacklogSignal:
    """Reports that wait at a linked node."""

    node: str
    domain: str
    reports: int
    #: When the node last had no waiting reports.
    in_sync_ms: int


def check_hop(facts: Facts, own_domain: str, domain: str, now_ms: int) -> CheckResult:
    """Judges whether the link between a domain's controller and its parent is down. Uses the record of the end that is
    nearer to the controller of `own_domain`. The item belongs to the domain of that end.
    """
    authority = authority_in(facts)
    chain = speakers(authority, domain)
    record = authority.records.get(domain)
    if len(chain) < 2 or chain[-1][0] != domain or record is None:
        return CheckResult()
    (above, parent), (_, controller) = chain[-2:]
    upwards = authority.is_within(own_domain, domain)
    hop = Hop(controller, parent, domain) if upwards else Hop(parent, controller, domain)
    since_ms = recorded_down_since_ms(facts, hop)
    if since_ms is None:
        return CheckResult()
    due_ms = since_ms + _patience_ms(record)
    if now_ms < due_ms:
        return CheckResult(look_again_ms=None if math.isinf(due_ms) else int(due_ms))
    link = facts.winner(link_key(hop))
    reported = link.body() if link is not None else facts_pb2.PeerLink()
    noticed = f"when noticed: {reported.evidence}" if reported.evidence else ""
    message = ", ".join(filter(None, (reported.reason.replace("_", " "), noticed)))
    nodes = 0
    if not upwards:
        subjects = state_of(facts).table.subjects
        below = authority.subtree_of(domain)
        nodes = sum(len(subjects.get((at, "nodes"), ())) for at in below)
    reported_in, subject = domain if upwards else above, f"controllers/{hop.far}"
    message = f"{hop.near} cannot reach {hop.far}: {message or 'no reason was recorded'}"
    kind, severity = Kind.CONTROLLER_CUT_OFF, Severity.HIGH
    condition = Condition(
        kind, reported_in, subject, severity, since_ms, message, STATUS, nodes=nodes
    )
    return CheckResult((condition,))


def check_set_back(facts: Facts, domain: str, limits: Limits, now_ms: int) -> CheckResult:
    """Judges whether the log of a domain's controller was set back, as by a backup. Only time ends the item."""
    record = authority_in(facts).records.get(domain)
    controller = record.controller if record is not None else ""
    write = facts.winner(key_of(domain, controller))
    if write is None:
        return CheckResult()
    reported = write.body()
    since_ms = reported.time.ToMilliseconds()
    end_ms = since_ms + int(limits.outcome_shown_for_s * 1000)
    if now_ms >= end_ms:
        return CheckResult()
    what_follows = "and takes back what its peers hold"
    if reported.repeats > REPEATS_OF_A_REPAIR:
        what_follows = "again and again: a copy of it seems to run elsewhere; stop one of them"
    condition = Condition(
        Kind.LOG_SET_BACK,
        domain,
        f"controllers/{controller}",
        Severity.HIGH,
        since_ms,
        f"the log of {controller} was set back to an earlier copy; it went on under "
        f"incarnation {reported.incarnation}, {what_follows}",
        f"souverixctl conflicts list --domain {domain} --open",
    )
    return CheckResult((condition,), end_ms)


def check_drops(facts: Facts, key: Key, now_ms: int) -> CheckResult:
    """Judges a controller's record of the events that it dropped. The item ends when they are back, or with time."""
    write = facts.winner(key)
    if write is None or not (dropped := write.body()).events:
        return CheckResult()
    since_ms = wall_ms_of(write.stamp)
    if now_ms >= (end_ms := since_ms + DROPS_SHOWN_FOR_MS):
        return CheckResult()
    named = "; ".join(map(format_dropped_event, dropped.events[:DROPS_NAMED]))
    condition = Condition(
        Kind.EVENTS_DROPPED,
        key.domain,
        key.subject,
        Severity.HIGH,
        since_ms,
        f"{write.origin.controller} dropped events of {dropped.domain} after a restore, and "
        f"{format_dropped_count(dropped)} did not come back: {named}{'; …' if dropped.count > DROPS_NAMED else ''}. "
        "If their writer is linked and this item stays, make these changes again",
        f"souverixctl audit list --domain {key.domain} --reason EVENTS_DROPPED -o yaml",
    )
    return CheckResult((condition,), end_ms)


def check_peer(peer: PeerSignals, domain: str, limits: Limits, now_ms: int) -> list[Condition]:
    """Returns the problems of a link, as seen by a controller of `domain`."""
    where, severity = (domain, f"controllers/{peer.controller}"), Severity.MEDIUM
    found = []
    behind_s = peer.behind_ms / 1000
    if peer.events >= limits.controller_backlog or behind_s >= limits.controller_behind_s:
        message = "it is linked, and far behind this controller by its acknowledgements"
        by_events = peer.events / max(1, limits.controller_backlog)
        extent = _rough(max(by_events, behind_s / max(1.0, limits.controller_behind_s)))
        kind, since_ms = Kind.CONTROLLER_SYNC_DEBT, now_ms - peer.behind_ms
        found.append(Condition(kind, *where, severity, since_ms, message, PEERS, extent))
    if peer.skew_ms is not None and abs(peer.skew_ms) > limits.controller_clock_off_s * 1000:
        direction = "ahead of" if peer.skew_ms > 0 else "behind"
        far = f"by more than {limits.controller_clock_off_s:g} s"
        message = f"its clock is {direction} this controller's {far}"
        kind = Kind.CONTROLLER_CLOCK_OFF
        found.append(Condition(kind, *where, severity, now_ms, message, PEERS))
    return found


def check_limits(signal: LimitSignal, domain: str, now_ms: int) -> Iterator[Condition]:
    """Yields a condition if a child of `domain` has used most of a limit, or all of it."""
    if signal.waits:
        severity = Severity.HIGH
        message = (
            f"what it sends is slowed down, and the rest waits there: {'; '.join(signal.waits)}"
        )
    elif signal.share >= NEAR_LIMIT:
        severity = Severity.MEDIUM
        message = f"it has used more than {NEAR_LIMIT:.0%} of what it may send in a day"
    else:
        return
    subject = f"domains/{signal.child}"
    yield Condition(Kind.CHILD_LIMIT, domain, subject, severity, now_ms, message, PEERS)


def check_streams(state: State, domain: str, limits: Limits, now_ms: int) -> Iterator[Condition]:
    """Yields streams that are quarantined, that had runs refused, or that wait for a key or a grant."""
    patience_ms = limits.stream_waits_after_s * 1000
    for stream, held in state.streams.items():
        refused = state.evidence.undecided(stream)
        quarantined = held.quarantine_reason not in ("", STREAM_SEALED) or refused > 0
        if not (held.waiting or quarantined) or is_stranded(state, stream):
            continue
        controller, incarnation = stream.origin
        lane = stream.lane.name.lower()
        subject = f"streams/{stream.domain}/{controller}/{incarnation}/{lane}"
        message = f"what {controller} wrote of {stream.domain}"
        step = f"souverixctl federation unapplied --domain {stream.domain}"
        first_ms = held.index.time_ms_of(held.applied + 1)
        if quarantined:
            last_ms = held.index.time_ms_of(held.received)
            why = held.quarantine_reason or "runs were refused and are kept as evidence"
            yield Condition(
                Kind.STREAM_QUARANTINED,
                domain,
                subject,
                Severity.CRITICAL if held.quarantine_reason else Severity.HIGH,
                first_ms or last_ms or now_ms,
                f"{message} is in quarantine: {why}",
                step,
                _rough(refused + len(held.waiting)),
            )
        elif first_ms is not None and now_ms - first_ms >= patience_ms:
            message = f"{message} waits: {held.waiting_reason}"
            kind, severity = Kind.STREAM_WAITING, Severity.MEDIUM
            yield Condition(kind, domain, subject, severity, first_ms, message, step)


def check_backlog(signal: BacklogSignal, limits: Limits) -> Condition:
    """Returns the condition for a linked node with many waiting reports."""
    return Condition(
        Kind.NODE_SYNC_DEBT,
        signal.domain,
        f"nodes/{signal.node}",
        Severity.MEDIUM,
        signal.in_sync_ms,
        f"linked, with at least {limits.node_backlog} reports that have not arrived",
        f"souverixctl describe node {signal.node}",
        _rough(signal.reports / max(1, limits.node_backlog)),
        nodes=1,
    )


def check_revoked_caller(revoked_caller: RevokedCaller, domain: str) -> Condition:
    """Returns the condition for a caller that uses a revoked certificate at a controller of `domain`."""
    kind, _, name = revoked_caller.principal.partition(":")
    return Condition(
        Kind.REVOKED_CALLER,
        domain,
        f"{kind}s/{name}",
        Severity.HIGH,
        revoked_caller.first_ms,
        f"{revoked_caller.principal} goes on calling: {revoked_caller.message}",
        f"souverixctl certificate revocations --domain {revoked_caller.domain}",
        nodes=int(kind == "node"),
    )


def check_root(state: State, controller: str, domain: str, now_ms: int) -> Iterator[Condition]:
    """Yields a condition if the configured root of signatures has been succeeded by another one."""
    roots = state.keys.roots
    if roots.current != roots.root_key:
        yield Condition(
            Kind.ROOT_SUPERSEDED,
            domain,
            f"controllers/{controller}",
            Severity.MEDIUM,
            now_ms,
            f"its configuration trusts root {key_id_of(roots.root_key)}, which root {key_id_of(roots.current)} has "
            "followed",
            "souverixctl root chain --out root-chain.bin",
        )


def _rough(extent: float) -> float:
    """Rounds down to a power of two, so that small changes do not update the item."""
    return 2.0 ** math.floor(math.log2(extent)) if extent > 1 else 1.0


def _patience_ms(record: authority_pb2.AuthorityRecord) -> float:
    """Returns how long a controller may be without its parent before this is an item; forever in manual mode."""
    mode = record.sync.mode
    if mode == authority_pb2.SYNC_MODE_MANUAL:
        return math.inf
    if mode in CONTINUOUS:
        return 0.0
    period_ms = record.sync.frequency.ToMilliseconds() or DEFAULT_PERIOD_MS
    return OVERDUE_INTERVALS * period_ms


#: A disk is almost full when less than this share is free. A disk with more than AMPLE_BYTES free never counts.
LOW_SHARE = 0.1
AMPLE_BYTES = 1024**3


#: Share of the log's disk limit from which on it is an item.
LOG_NOTICE_SHARE = 0.8


class RoomSignal(NamedTuple):
    """Free space on the disk of a controller's data, and why the disk or the log's store accepts no writes."""

    free_bytes: int
    total_bytes: int
    disk_refusal: str = ""
    log_refusal: str = ""
    #: How much of its disk limit the log uses; 0 without a limit.
    log_share: float = 0.0


def check_disk_space(
    controller: str, domain: str, disk: RoomSignal, now_ms: int
) -> Iterator[Condition]:
    """Yields what is full, or almost full."""
    kind, subject, severity = Kind.DISK_FULL, f"controllers/{controller}", Severity.CRITICAL
    if disk.disk_refusal:
        message = f"its data directory takes no writes: {disk.disk_refusal}"
        yield Condition(kind, domain, subject, severity, now_ms, message, STATUS)
    elif disk.free_bytes < min(LOW_SHARE * disk.total_bytes, AMPLE_BYTES):
        # Whole percents, so that small changes do not update the item.
        left = f"{100 * disk.free_bytes // max(1, disk.total_bytes) + 1} % left"
        message = f"the disk of its data directory has less than {left}: make room before writes are refused"
        yield Condition(kind, domain, subject, Severity.HIGH, now_ms, message, STATUS)
    if disk.log_refusal:
        message = f"its event log takes no writes: {disk.log_refusal}"
        yield Condition(kind, domain, f"{subject}/log", severity, now_ms, message, STATUS)
    elif disk.log_share >= LOG_NOTICE_SHARE:
        message = (
            f"its event log uses {10 * int(10 * disk.log_share)} % of history.max_gib or more: history is kept for a "
            "shorter time; reports are refused at 95 %, and all writes at 100 %"
        )
        severity = Severity.CRITICAL if disk.log_share >= 1 else Severity.HIGH
        yield Condition(kind, domain, f"{subject}/log", severity, now_ms, message, STATUS)


#: Time in seconds that a backup and its trial may take. Until then, the next one is not overdue.
BACKUP_TAKES_S = 6 * 3600.0


class BackupSignal(NamedTuple):
    """The scheduled backups of a replica. Only those count that were restored on trial."""

    #: When the newest one was begun, in seconds since the epoch; None if there is none.
    newest_s: float | None
    interval_s: float
    #: Why the last attempt failed. Empty: it did not.
    problem: str = ""


def check_backups(
    controller: str, domain: str, backups: BackupSignal, now_ms: int
) -> Iterator[Condition]:
    """Yields that the last backup failed, or that none was made for long."""
    newest_s, interval_s, problem = backups
    message = f"its last backup failed: {problem}" if problem else ""
    due_s = newest_s + interval_s if newest_s is not None else math.inf
    if not problem and now_ms / 1000 > due_s + BACKUP_TAKES_S:
        message = "its next backup has been due for hours: look for `backup` in its log"
    if message:
        subject = f"controllers/{controller}"
        step = "souverixctl backup create"
        yield Condition(Kind.BACKUP_OVERDUE, domain, subject, Severity.HIGH, now_ms, message, step)


#: A certificate expires soon when less than this share of its lifetime is left: half of the last third, in which the
#: renewal is attempted.
NOTICE_SHARE = 1 / 6


@dataclass(frozen=True, slots=True)
class HeldCertificate:
    """A certificate that a controller depends on, or that a connected machine presents."""

    domain: str
    #: The owner, such as "controllers/region-a-control", "nodes/n1", "authorities/region-a" or "roots/global".
    subject: str
    not_before: datetime
    not_after: datetime
    #: A command that shows more.
    next_step: str
    #: Why the renewal fails. Empty: no known problem.
    problem: str = ""


def check_certificates(
    held: Iterable[HeldCertificate], limits: Limits, now_ms: int
) -> Iterator[Condition]:
    """Yields the certificates that expire soon, and those whose renewal fails, even if they are valid for long."""
    for each in held:
        begin_ms, end_ms = _ms(each.not_before), _ms(each.not_after)
        notice_ms = min(limits.certificate_notice_s * 1000, (end_ms - begin_ms) * NOTICE_SHARE)
        due_ms = int(end_ms - notice_ms)
        if now_ms < due_ms and not each.problem:
            continue
        ends = "ended" if now_ms >= end_ms else "ends"
        message = f"the certificate {ends} at {each.not_after:%Y-%m-%dT%H:%M:%SZ}"
        yield Condition(
            Kind.CERTIFICATE_ENDING,
            each.domain,
            each.subject,
            Severity.CRITICAL if now_ms >= end_ms else Severity.HIGH,
            min(due_ms, now_ms),
            f"{message}, and cannot be renewed: {each.problem}" if each.problem else message,
            each.next_step,
            nodes=int(each.subject.startswith("nodes/")),
        )


def _ms(time: datetime) -> int:
    return int(time.timestamp() * 1000)
