"""Adds audit entries to proposals. The changes are derived from the proposed writes, so callers need not
describe them.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from controller.fleet.audit.changes import Change, changes_between
from controller.fleet.audit.names import audit_resource_name, canonical_name
from controller.fleet.log_rollback import has_recent_restore
from federation.events import aspects
from federation.events.aspects import AUDIT, DECLARED, EXISTENCE, PLACEMENT
from federation.events.identifiers import Aspect, Key, Lane
from federation.events.merge import Siblings
from federation.fields.values import read_value
from federation.writes.proposal import Proposal, Savepoint
from souverix.internal.v1 import aspect_pb2
from souverix.v1 import audit_pb2

#: Size budgets for the changes to one resource (about 70 fields) and for a whole entry (one field per node in the
#: largest batch). Size matters because audit entries are retained forever.
MAX_RESOURCE_CHARS: Final = 4096
MAX_ENTRY_CHARS: Final = 32 * 1024

#: Extra allowance per field once the budget is spent, so that padding one field cannot hide a change to another.
MIN_FIELD_CHARS: Final = 200

#: Role membership changes must never be truncated. This allowance fits all old and new members of a binding.
_MIN_CHARS_BY_FIELD: Final = {"role_binding.members": 80 * 1024}

#: Maximum total size of the per-domain entries for one action, enough for about 150 domains. Two such actions and the
#: largest command fit in one commit.
MAX_ENTRIES_BYTES: Final = 160 * 1024

TRUNCATED: Final = "(cut)"

#: The reason in the entries of `audit_forwarding`.
FORWARDED: Final = "FORWARDED"

#: Matches the aspect and top-level field at the start of a path. Each field of a component is budgeted separately.
_FIELD: Final = re.compile(r'\w*(?:\.components\.(?:"[^"]*"|[^.]+))?\.?\w*')

#: Aspects omitted from audit entries: bookkeeping and node reports. Audit entries replicate upstream regardless of a
#: domain's data policy, so they must not contain reported data.
UNAUDITED_ASPECTS: Final = frozenset(
    {
        aspects.NODE_ASSIGNMENT,
        aspects.CHANGE_PERMIT,
        aspects.RESTORE_HOLD,
        aspects.BACKLOG_LIFT,
        aspects.LIMIT_ACK,
        aspects.ADVISORY_STATUS,
        aspects.REPORT_STALL,
        aspects.POLICY_HISTORY,
        aspects.POLICY_REVISION,
        aspects.DOMAIN_ROLLOUT,
        aspects.SECRETS_ADDED,
        aspects.DELIVERY,
        aspects.LINK_STATE,
        aspects.TRUST_CHAIN,
        aspects.CONFLICT,
        aspects.DROPPED_EVENTS,
    }
    | {
        aspect
        for aspect in DECLARED
        if aspect.lane in (Lane.TELEMETRY, Lane.AUDIT) or aspect.options.retention == aspect_pb2.RETENTION_REPORTS
    }
)

#: The aspects that are created and deleted together with a resource, by collection.
_RESOURCE_ASPECTS: Final = {
    collection: [aspect for aspect in DECLARED if aspect.options.write.collection == collection]
    for collection in {aspect.options.write.collection for aspect in DECLARED} - {""}
}

#: The previous values of the aspects that a proposal writes, by domain and subject.
_ReplacedValues = dict[tuple[str, str], dict[Aspect, Siblings]]


def write_audit(
    proposal: Proposal, record: audit_pb2.AuditRecord, *, domain: str, since: Savepoint | None = None
) -> None:
    """Adds an audit entry that lists the changes that the current request has made to the entry's resource so far.

    Args:
        proposal: The proposal to add the entry to.
        record: The audit entry. It is copied, not modified.
        domain: The domain whose audit log receives the entry. A domain outside this controller's subtree is replaced by
            the controller's own domain.
        since: If set, only changes after this mark are listed.
    """
    record = _copy(record)  # The journal may retry the request.
    name = canonical_name(record.resource)
    replaced_values = _collect_replaced_values(proposal, since or proposal.request_mark or proposal.mark())
    for location, old_values in replaced_values.items():
        if audit_resource_name(*location) == name:
            add_changes(record, _diff_subject(proposal, *location, old_values))
    if not (record.origin or record.via):
        is_controller_action = record.principal == f"controller:{proposal.identity.controller}"
        record.origin = audit_pb2.AUDIT_ORIGIN_CONTROLLER if is_controller_action else audit_pb2.AUDIT_ORIGIN_API
    _write_entry(proposal, record, domain)


def audit_drafts(proposal: Proposal, savepoint: Savepoint, record: audit_pb2.AuditRecord, domain: str) -> None:
    """Adds the audit entries for a client's write.

    Changes to nodes and commands in other domains are audited in those domains, whose audit logs have different
    readers.

    Args:
        proposal: The proposal that contains the write.
        savepoint: The position in the proposal at which the write started.
        record: The audit entry, without its changes.
        domain: The domain that the client wrote to.
    """
    replaced_values = _collect_replaced_values(proposal, savepoint)
    by_domain: dict[str, _ReplacedValues] = {} if replaced_values else {domain: {}}
    for location, old_values in replaced_values.items():
        is_audited_separately = location[1].startswith(("nodes/", "commands/"))
        by_domain.setdefault(location[0] if is_audited_separately else domain, {})[location] = old_values
    _write_domain_entries(proposal, record, by_domain)


def audit_in_domains(proposal: Proposal, record: audit_pb2.AuditRecord, domains: Iterable[str]) -> None:
    """Adds the same audit entry, with no changes listed, to each of `domains`."""
    _write_domain_entries(proposal, record, {domain: {} for domain in domains})


def audit_forwarding(proposal: Proposal, record: audit_pb2.AuditRecord, domain: str, controller: str) -> None:
    """Audits a write that is about to be forwarded to `controller`, if this controller was restored recently.

    The author's revocation may be lost (see `controller.replica.revoked_writes`). The other controller's entry does not
    suffice, because it arrives late or, from upstream, never.
    """
    if has_recent_restore(proposal, proposal.identity.domain, proposal.wall_ms):
        entry = _copy(record)
        entry.outcome, entry.reason = audit_pb2.AUDIT_OUTCOME_OBSERVED, FORWARDED
        entry.message = f"forwarded to {controller}"
        _write_entry(proposal, entry, domain)


def _write_domain_entries(
    proposal: Proposal, record: audit_pb2.AuditRecord, by_domain: dict[str, _ReplacedValues]
) -> None:
    """Adds one audit entry per domain, or a single entry in the controller's domain if the total would be too large."""
    mark, max_size = proposal.mark(), proposal.size + MAX_ENTRIES_BYTES
    for domain, domain_subjects in by_domain.items():
        entry, remaining_chars = _copy(record) if len(by_domain) > 1 else record, MAX_ENTRY_CHARS // len(by_domain)
        for location, old_values in domain_subjects.items():
            is_entry_resource = location[1] == entry.resource or audit_resource_name(*location) == canonical_name(
                entry.resource
            )
            name = "" if is_entry_resource else audit_resource_name(*location)
            if remaining_chars > 0:
                changes = _diff_subject(proposal, *location, old_values)
                remaining_chars -= add_changes(entry, changes, name, min(remaining_chars, MAX_RESOURCE_CHARS))
                continue
            entry.changes_truncated = True
            # List the node anyway, so that audit searches find it. The batch size limits the number of nodes.
            if name.startswith("nodes/"):
                entry.changes.add(resource=name, new_value=TRUNCATED)
        _write_entry(proposal, entry, domain)
        if len(by_domain) > 1 and proposal.size > max_size:
            proposal.revert(mark)
            all_subjects = {
                location: old_values for subjects in by_domain.values() for location, old_values in subjects.items()
            }
            _write_domain_entries(proposal, record, {proposal.identity.domain: all_subjects})
            return


def add_changes(
    record: audit_pb2.AuditRecord, changes: Iterable[Change], resource: str = "", budget_chars: int = MAX_RESOURCE_CHARS
) -> int:
    """Adds one resource's changes to an audit entry, and returns their size in characters.

    Args:
        record: The audit entry to extend.
        changes: The field changes to add.
        resource: The changed resource, or empty for the entry's own resource.
        budget_chars: The size budget. Once it is spent, each field gets a small allowance and is then marked as
            truncated.
    """
    total_chars = 0
    chars_over_budget: dict[str, int] = {}
    truncated_fields: dict[str, None] = {}
    for path, old, new in changes:
        change_chars = len(resource) + len(path) + len(old) + len(new)
        if total_chars > budget_chars:
            field = _FIELD.findall(path)[0]
            if chars_over_budget.setdefault(field, 0) > _MIN_CHARS_BY_FIELD.get(field, MIN_FIELD_CHARS):
                truncated_fields[field] = None
                continue
            chars_over_budget[field] += change_chars
        total_chars += change_chars
        record.changes.add(field=path, old_value=old, new_value=new, resource=resource)
    for field in truncated_fields:
        record.changes_truncated = True
        record.changes.add(field=field, old_value=TRUNCATED, new_value=TRUNCATED, resource=resource)
    return total_chars


def _collect_replaced_values(proposal: Proposal, savepoint: Savepoint) -> _ReplacedValues:
    """Returns the previous values of the audited records that the proposal has written since `savepoint`."""
    replaced_values: _ReplacedValues = {}
    for (domain, subject, aspect), siblings in proposal.replaced_since(savepoint).items():
        if aspect not in UNAUDITED_ASPECTS:
            replaced_values.setdefault((domain, subject), {})[aspect] = siblings
    return replaced_values


def _diff_subject(
    proposal: Proposal, domain: str, subject: str, old_values: dict[Aspect, Siblings]
) -> Iterator[Change]:
    """Yields the changes to one subject. A deleted subject's values remain in the log, but are treated as removed."""
    existed = exists = True
    if EXISTENCE in old_values:
        key, siblings = Key(domain, subject, EXISTENCE), old_values[EXISTENCE]
        existed = bool(siblings) and read_value(key, siblings, proposal.state.rank).body().exists
        exists = key.require(proposal).exists
        old_values = old_values | {
            value_aspect: proposal.siblings(Key(domain, subject, value_aspect))
            for value_aspect in _RESOURCE_ASPECTS.get(subject.partition("/")[0], ())
            if value_aspect not in old_values
        }
    if PLACEMENT in old_values:
        placement = PLACEMENT.require(proposal, domain, subject)
        if placement.moved_from_domain:  # A move only copies the other aspects.
            yield "placement.domain", placement.moved_from_domain, placement.domain
            return
    for aspect, values in old_values.items():
        old = None
        if values and existed:
            old = read_value(Key(domain, subject, aspect), values, proposal.state.rank)
        new = aspect.read(proposal, domain, subject) if exists else None
        yield from changes_between(aspect, old and old.body(), new)


def _copy(record: audit_pb2.AuditRecord) -> audit_pb2.AuditRecord:
    return audit_pb2.AuditRecord.FromString(record.SerializeToString())


def _write_entry(proposal: Proposal, record: audit_pb2.AuditRecord, domain: str) -> None:
    """Writes an audit entry to `domain`, or to the controller's own domain if `domain` is outside its subtree."""
    identity = proposal.identity
    if domain != identity.domain and not proposal.state.authority.is_within(domain, identity.domain):
        domain = identity.domain
    proposal.write(domain, f"audit/{identity.controller}", AUDIT, record, principal=record.principal)
