"""Drafts audit entries. Their changes are derived from the drafted facts, so no writer has to describe them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from controller.fleet.audit.changes import Change, changes_between, cut
from controller.fleet.audit.names import canonical, name_of
from federation.events import aspects
from federation.events.aspects import AUDIT, DECLARED, EXISTENCE, PLACEMENT
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key, Lane
from federation.events.merge import Siblings, winner_of
from federation.writes.proposal import Mark, Proposal
from souverix.internal.v1 import aspect_pb2
from souverix.v1 import audit_pb2

#: Characters of the changes of one resource, and of one entry. Entries are kept for ever. The first is about 70
#: fields; the second is one field of each node of the largest batch.
MAX_RESOURCE_CHARS: Final = 4096
MAX_ENTRY_CHARS: Final = 32 * 1024

#: Characters that each field of a value gets beyond that, so that padding in one field hides no other.
MIN_FIELD_CHARS: Final = 200

#: Who gets or loses a role is never cut. This holds all members of a binding, before and after.
_MIN_CHARS_OF: Final = {"role_binding.members": 80 * 1024}

#: Most bytes of a commit for the entries of one action in several domains: some 150 domains. Two such actions fit
#: beside the largest command.
MAX_ENTRIES_BYTES: Final = 160 * 1024

CUT: Final = "(cut)"

#: The aspect and its field, at the beginning of a path. Each field of a component counts separately.
_FIELD: Final = re.compile(r'\w*(?:\.components\.(?:"[^"]*"|[^.]+))?\.?\w*')

#: Bookkeeping, and what nodes report. Entries travel up whatever a domain's data policy says, so they hold no reports.
NOT_SHOWN: Final = frozenset(
    {
        aspects.NODE_ASSIGNMENT,
        aspects.POLICY_HISTORY,
        aspects.POLICY_REVISION,
        aspects.ROLLOUT_RUN,
        aspects.DELIVERY,
        aspects.LINK_STATE,
        aspects.TRUST_CHAIN,
        aspects.CONFLICT,
        aspects.DROPPED_EVENTS,
    }
    | {
        each
        for each in DECLARED
        if each.lane in (Lane.TELEMETRY, Lane.AUDIT)
        or each.options.retention == aspect_pb2.RETENTION_REPORTS
    }
)

#: The values that are created and deleted with a resource, after the beginning of its subject.
_VALUES: Final = [
    (f"{each.options.write.collection}/", each)
    for each in DECLARED
    if each.options.write.collection
]

#: What the drafted aspects held before, by domain and subject.
_Replaced = dict[tuple[str, str], dict[Aspect, Siblings]]


def write_audit(
    proposal: Proposal, record: audit_pb2.AuditRecord, *, domain: str, since: Mark | None = None
) -> None:
    """Drafts an entry, with what the running request of the journal has changed of the entry's resource so far.

    With `since`, it has only the changes after that mark.
    For a domain outside this controller's subtree, it goes to the audit stream of the controller's own domain.
    """
    record = _copy(record)  # The journal may decide again.
    name = canonical(record.resource)
    replaced = _replaced(proposal, since or proposal.request_mark or proposal.mark())
    for at, before in replaced.items():
        if name_of(*at) == name:
            add_changes(record, _changes(proposal, *at, before))
    if not (record.origin or record.via):
        is_own = record.principal == f"controller:{proposal.identity.controller}"
        record.origin = audit_pb2.AUDIT_ORIGIN_CONTROLLER if is_own else audit_pb2.AUDIT_ORIGIN_API
    _write(proposal, record, domain)


def audit_drafts(
    proposal: Proposal, mark: Mark, record: audit_pb2.AuditRecord, domain: str
) -> None:
    """Drafts the entry of a client's write in `domain`, with all that it has changed since a mark.

    Nodes and commands of other domains get entries there, because those have other readers.
    """
    replaced = _replaced(proposal, mark)
    parts: dict[str, _Replaced] = {} if replaced else {domain: {}}
    for at, before in replaced.items():
        is_apart = at[1].startswith(("nodes/", "commands/"))
        parts.setdefault(at[0] if is_apart else domain, {})[at] = before
    _write_parts(proposal, record, parts)


def audit_in_each(
    proposal: Proposal, record: audit_pb2.AuditRecord, domains: Iterable[str]
) -> None:
    """Drafts an entry without changes in each of some domains."""
    _write_parts(proposal, record, {each: {} for each in domains})


def _write_parts(
    proposal: Proposal, record: audit_pb2.AuditRecord, parts: dict[str, _Replaced]
) -> None:
    """Drafts an entry in each domain. If these are too large together, drafts one in the controller's domain."""
    mark, max_size = proposal.mark(), proposal.size + MAX_ENTRIES_BYTES
    for domain, part in parts.items():
        entry, room = _copy(record) if len(parts) > 1 else record, MAX_ENTRY_CHARS // len(parts)
        for at, before in part.items():
            is_main = at[1] == entry.resource or name_of(*at) == canonical(entry.resource)
            name = "" if is_main else name_of(*at)
            if room > 0:
                changes = _changes(proposal, *at, before)
                room -= add_changes(entry, changes, name, min(room, MAX_RESOURCE_CHARS))
                continue
            entry.changes_truncated = True
            if name.startswith("nodes/"):  # So that it is found. The size of a batch bounds these.
                entry.changes.add(resource=name, new_value=CUT)
        _write(proposal, entry, domain)
        if len(parts) > 1 and proposal.size > max_size:
            proposal.revert(mark)
            whole = {at: before for each in parts.values() for at, before in each.items()}
            _write_parts(proposal, record, {proposal.identity.domain: whole})
            return


def add_overruled(record: audit_pb2.AuditRecord, writes: list[Write]) -> None:
    """Adds the changes from each value that has lost a conflict to the winner, which is the first of `writes`."""
    changes = (
        change
        for loser in writes[1:]
        for change in changes_between(loser.aspect, loser.body(), writes[0].body())
    )
    add_changes(record, changes)
    record.details["principals"] = cut(", ".join(each.principal for each in writes))


def add_changes(
    record: audit_pb2.AuditRecord,
    changes: Iterable[Change],
    resource: str = "",
    room_chars: int = MAX_RESOURCE_CHARS,
) -> int:
    """Adds the changes of one resource, and names each field that is cut. Returns their size in characters."""
    size = 0
    beyond: dict[str, int] = {}
    cut_fields: dict[str, None] = {}
    for path, old, new in changes:
        chars = len(resource) + len(path) + len(old) + len(new)
        if size > room_chars:
            field = _FIELD.findall(path)[0]
            if beyond.setdefault(field, 0) > _MIN_CHARS_OF.get(field, MIN_FIELD_CHARS):
                cut_fields[field] = None
                continue
            beyond[field] += chars
        size += chars
        record.changes.add(field=path, old_value=old, new_value=new, resource=resource)
    for field in cut_fields:
        record.changes_truncated = True
        record.changes.add(field=field, old_value=CUT, new_value=CUT, resource=resource)
    return size


def _replaced(proposal: Proposal, mark: Mark) -> _Replaced:
    replaced: _Replaced = {}
    for (domain, subject, aspect), siblings in proposal.replaced_since(mark).items():
        if aspect not in NOT_SHOWN:
            replaced.setdefault((domain, subject), {})[aspect] = siblings
    return replaced


def _changes(
    proposal: Proposal, domain: str, subject: str, before: dict[Aspect, Siblings]
) -> Iterator[Change]:
    """Yields the changes of one subject. Its values outlast a deletion in the log, but count as gone."""
    existed = exists = True
    if EXISTENCE in before:
        key, siblings = Key(domain, subject, EXISTENCE), before[EXISTENCE]
        existed = bool(siblings) and winner_of(key, siblings, proposal.state.rank).body().exists
        exists = key.require(proposal).exists
        before = before | {
            each: proposal.siblings(Key(domain, subject, each))
            for collection, each in _VALUES
            if subject.startswith(collection) and each not in before
        }
    if PLACEMENT in before:
        placement = PLACEMENT.require(proposal, domain, subject)
        if placement.moved_from_domain:  # All else is a copy.
            yield "placement.domain", placement.moved_from_domain, placement.domain
            return
    for aspect, values in before.items():
        old = None
        if values and existed:
            rank = proposal.state.rank
            old = winner_of(Key(domain, subject, aspect), values, rank) if values[1:] else values[0]
        new = aspect.read(proposal, domain, subject) if exists else None
        yield from changes_between(aspect, old and old.body(), new)


def _copy(record: audit_pb2.AuditRecord) -> audit_pb2.AuditRecord:
    return audit_pb2.AuditRecord.FromString(record.SerializeToString())


def _write(proposal: Proposal, record: audit_pb2.AuditRecord, domain: str) -> None:
    identity = proposal.identity
    if domain != identity.domain and not proposal.state.authority.is_within(
        domain, identity.domain
    ):
        domain = identity.domain
    proposal.write(
        domain, f"audit/{identity.controller}", AUDIT, record, principal=record.principal
    )
