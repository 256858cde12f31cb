"""The fast path for merging a batch of events, which handles nearly all events in a backlog.

A write is *plain* if it simply sets the only value of its key in the current authority term, is not involved in a
conflict, and does not affect replication itself. All other writes take the slow path, where
`federation.state.batch_applier` checks them and `FederationState` merges them individually. Both paths produce the same
state.

A plain report does not load a cold node. The reports that a batch replaces are read from the store at once.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Protocol
from zlib import crc32

from federation.events.aspects import ACTUAL_STATE, AUDIT, DECLARED
from federation.events.causality import includes
from federation.events.codec import Write
from federation.events.identifiers import StreamId, as_key
from federation.events.merge import Siblings, merge
from federation.rules.authority import AuthorityTable
from federation.rules.streams import StreamState
from federation.rules.validity import ValidityChecker
from federation.state.applied import TRANSITION_ASPECTS, AppliedCommit, AuditItem, as_audit_item
from federation.state.deletions import is_deleted
from federation.state.digests import Section, StateDigests
from federation.state.orphaned_writes import OrphanedWrites
from federation.state.preempted_writes import PreemptedWrites
from federation.state.requests import IdempotencyCache
from federation.state.table import Aspects, SubjectTable

#: Aspects that the replication core itself interprets, and that always take the slow path.
CORE_ASPECTS = frozenset(aspect for aspect in DECLARED if aspect.options.HasField("core"))


class MergeTarget(Protocol):
    """The parts of `FederationState` that the fast path uses."""

    controller: str
    preempted_writes: PreemptedWrites
    orphaned_writes: OrphanedWrites
    table: SubjectTable
    digests: StateDigests
    streams: dict[StreamId, StreamState]
    authority: AuthorityTable
    validity: ValidityChecker
    requests: IdempotencyCache
    audits: deque[AuditItem]
    audits_seen: int


def merge_fast_path(
    state: MergeTarget, stream: StreamId, writes: Iterable[Write], applied_commit: AppliedCommit
) -> Iterator[Write]:
    """Merges the writes that qualify for the fast path, and yields the rest, in stream order.

    The caller must merge each yielded write before resuming the generator.

    Args:
        state: The state to update.
        stream: The stream that the writes belong to.
        writes: The stream's next unapplied writes.
        applied_commit: Collects the changes. Consecutive fast-path writes to one key are reported once.
    """
    if state.validity.truncations or (state.preempted_writes and stream.origin.controller == state.controller):
        yield from writes
        return
    domain, origin, lane = stream
    sums = state.digests.sections[Section(domain, lane)].values
    term, last_applied = state.authority.get_term(domain), state.streams[stream].applied
    table, orphaned_writes = state.table, state.orphaned_writes
    get_aspects, changed_keys = table.mutable_aspects, applied_commit.keys
    cold_reports: dict[str, Write] = {}
    if lane is ACTUAL_STATE.lane:
        writes = list(writes)
        cold_reports = table.peek_cold_reports(
            domain, [write.subject for write in writes if write.aspect is ACTUAL_STATE]
        )
    aspects: Aspects
    values: Siblings
    for write in writes:
        (_, sequence, _, subject, aspect, _, write_term, request_id, _, unconfirmed, resolves, raw, _, is_open) = write
        if write_term != term or unconfirmed or resolves or is_open or aspect in CORE_ASPECTS:
            yield write
            term = state.authority.get_term(domain)
            continue
        if aspect is AUDIT:
            item = as_audit_item((stream, sequence, raw))
            state.audits.append(item)
            state.audits_seen += 1
            applied_commit.audits.append(item)
            continue
        is_cold = (
            subject in cold_reports
            and aspect is ACTUAL_STATE
            and table.mark(domain, subject) is not None  # An earlier write may have loaded it.
        )
        aspects = {aspect: (cold_reports[subject],)} if is_cold else get_aspects(domain, subject)
        previous = aspects.get(aspect)
        if previous is None:
            values, is_reported, previous_checksum = (write,), False, 0
        else:
            values = merge(previous, write)
            if values is previous or len(values) + len(previous) > 2 or previous[0].has_overruled:
                yield write
                continue
            [replaced] = previous
            context = replaced.context
            # Nearly always, the replaced write cites only its predecessor in its own stream.
            is_inherited = (
                not context
                or (len(context) == 1 and context[0][1] < replaced.sequence and context[0][0] == replaced.origin)
                or includes(write.context, context)
            )
            if not is_inherited or (orphaned_writes and as_key((domain, subject, aspect)) in orphaned_writes):
                yield write
                continue
            if replaced.origin == origin:
                is_reported = replaced.sequence > last_applied
            elif replaced.origin.controller == state.controller:
                yield write  # Its context may be forged.
                continue
            else:
                is_reported = False
            previous_checksum = crc32(replaced.raw, replaced.sequence)
        if aspect.contested and is_deleted(aspects):
            yield write  # The deletion may have been concurrent.
            continue
        if is_cold:
            table.replace_cold_report(domain, cold_reports[subject], write)
            cold_reports[subject] = write
        else:
            aspects[aspect] = values
        # This is `StateDigests.replace_values` for a single value, without the function calls.
        sums[aspect] += crc32(raw, sequence) - previous_checksum
        if not is_reported:
            changed_keys.append(as_key((domain, subject, aspect)))
        if aspect in TRANSITION_ASPECTS:
            applied_commit.transitions.append((as_key((domain, subject, aspect)), write))
        if request_id:
            state.requests.add(stream, write, applied_commit.offset)
