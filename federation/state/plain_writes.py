"""Merges the plain writes of a run in one pass. Nearly all events of a backlog are plain.

A write is plain if it only replaces the one value of its key, under the term in force. No decision depends on it, and
it has no part in a conflict. All other writes take the full path: `federation.state.progress` checks them, and `State`
merges them one by one. Both paths give the same state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Protocol

from federation.events.aspects import AUDIT, DECLARED, EXISTENCE
from federation.events.codec import Write
from federation.events.identifiers import StreamId, as_key
from federation.events.merge import Siblings, merge
from federation.rules.authority import AuthorityTable
from federation.rules.streams import StreamState
from federation.rules.validity import Validity
from federation.state.applied import TRANSITION_ASPECTS, Applied, AuditItem, as_audit_item
from federation.state.requests import RememberedRequests
from federation.state.table import Table

#: Aspects whose writes are never plain, because the core itself acts on them.
CORE_ASPECTS = frozenset(aspect for aspect in DECLARED if aspect.options.HasField("core"))


class MergeTarget(Protocol):
    """The parts of `State` that plain writes read or change."""

    table: Table
    streams: dict[StreamId, StreamState]
    authority: AuthorityTable
    validity: Validity
    requests: RememberedRequests
    audits: deque[AuditItem]
    audits_seen: int


def merge_plain(
    state: MergeTarget, stream: StreamId, writes: Iterable[Write], applied: Applied
) -> Iterator[Write]:
    """Merges the plain ones of a stream's next writes, and yields the others, all in the order of the stream.

    The caller must merge a yielded write before it asks for the next one. A key that several plain writes in a row
    change is reported once.
    """
    if state.validity.truncations:
        yield from writes
        return
    domain, origin, _ = stream
    term, earlier = state.authority.term_of(domain), state.streams[stream].applied
    aspects_of, changed = state.table.aspects_to_change, applied.keys
    values: Siblings
    for write in writes:
        _, sequence, _, subject, aspect, _, seen_term, request, _, unconfirmed, resolves, raw, _ = (
            write
        )
        if seen_term != term or unconfirmed or resolves or aspect in CORE_ASPECTS:
            yield write
            term = state.authority.term_of(domain)
            continue
        if aspect is AUDIT:
            item = as_audit_item((stream, sequence, raw))
            state.audits.append(item)
            state.audits_seen += 1
            applied.audits.append(item)
            continue
        aspects = aspects_of(domain, subject)
        previous = aspects.get(aspect)
        if previous is None:
            values, is_reported = (write,), False
        else:
            values = merge(previous, write)
            if values is previous or len(values) + len(previous) > 2:
                yield write
                continue
            is_reported = previous[0].sequence > earlier and previous[0].origin == origin
        if aspect.contested:
            # Another controller may have deleted the subject meanwhile (see `federation.state.deletions`).
            existence = aspects.get(EXISTENCE)
            if existence and (len(existence) > 1 or existence[0].origin != origin):
                yield write
                continue
        aspects[aspect] = values
        if not is_reported:
            changed.append(as_key((domain, subject, aspect)))
        if aspect in TRANSITION_ASPECTS:
            applied.transitions.append((as_key((domain, subject, aspect)), write))
        if request:
            state.requests.note(stream, write, applied.offset)
