"""Records and audits attestation results. Audit entries for rejected statements are rate-limited."""

from collections import OrderedDict
from collections.abc import Sequence
from typing import Any

from controller.fleet.attestation.baseline import Baseline, Update
from controller.fleet.attestation.record import (
    AttestationDecision,
    Submission,
    build_quarantine_request,
    format_findings,
    get_recorded_integrity,
)
from controller.fleet.attestation.statement import StatementRejected
from controller.fleet.attestation.states import Integrity
from controller.fleet.audit.entries import write_audit
from controller.fleet.lifecycle.transitions import apply_transition
from controller.fleet.state_view import timestamp
from controller.scheduling.token_bucket import TokenBucket
from federation.events.aspects import ATTESTATION, ATTESTATION_BASELINE, LIFECYCLE
from federation.events.identifiers import Aspect
from federation.writes.proposal import Proposal
from souverix.v1 import attestation_pb2, audit_pb2

ACTION = "node.attest"

#: Rate and burst at which rejections are audited. Audit entries replicate to all upstream controllers, so agents must
#: not be able to flood the log with them.
REJECTIONS_PER_S = 1.0
REJECTIONS_BURST = 20

#: Minimum interval between audit entries for the same node and rejection reason.
DEDUP_WINDOW_S = 600.0

#: Capacity of the deduplication cache and of the queue of pending audit entries.
MAX_DEDUP_ENTRIES = 4096
MAX_WAITING = 64


#: An audit entry, and the domain of its node.
DomainAuditRecord = tuple[str, audit_pb2.AuditRecord]


class RejectionAuditQueue:
    """A queue of audit entries for rejected attestation statements. Times are monotonic seconds."""

    def __init__(self, now_s: float) -> None:
        self._rate_limiter = TokenBucket(REJECTIONS_PER_S, REJECTIONS_BURST, now_s)
        self._audit_times_s: OrderedDict[tuple[str, str], float] = OrderedDict()
        self._pending_records: list[DomainAuditRecord] = []

    def add(self, node: str, domain: str, error: StatementRejected, source: str, now_s: float) -> bool:
        """Queues an audit entry unless it is a duplicate or rate-limited. Returns whether the entry was queued.

        Args:
            node: The node whose statement was rejected.
            domain: The node's domain.
            error: Why the statement was rejected.
            source: The agent's network address.
            now_s: The current monotonic time.
        """
        key = (node, error.reason)
        last_audit_s = self._audit_times_s.get(key)
        if last_audit_s is not None and now_s - last_audit_s < DEDUP_WINDOW_S:
            return False
        if len(self._pending_records) >= MAX_WAITING or not self._rate_limiter.take(now_s):
            return False
        self._audit_times_s[key] = now_s
        self._audit_times_s.move_to_end(key)
        while len(self._audit_times_s) > MAX_DEDUP_ENTRIES:
            self._audit_times_s.popitem(last=False)
        denied = audit_pb2.AUDIT_OUTCOME_DENIED
        record = _build_audit_record(node, domain, denied, error.reason, error.message, source)
        self._pending_records.append((domain, record))
        return True

    def drain(self) -> list[DomainAuditRecord]:
        """Removes and returns all queued entries."""
        waiting, self._pending_records = self._pending_records, []
        return waiting


def draft_rejections(proposal: Proposal, rejections: list[DomainAuditRecord]) -> None:
    """Writes audit entries for rejected statements."""
    for domain, record in rejections:
        write_audit(proposal, record, domain=domain)


def draft_decision(proposal: Proposal, submission: Submission, decision: AttestationDecision) -> None:
    """Writes a node's attestation result, and quarantines the node if its domain's policy requires it."""
    domain, subject = submission.domain, submission.subject
    principal = f"controller:{proposal.identity.controller}"

    def write(aspect: Aspect, body: Any) -> None:
        proposal.write(domain, subject, aspect, body, principal=principal)

    if decision.new_baseline is not None:
        write(ATTESTATION_BASELINE, baseline_message(decision.new_baseline, proposal.wall_ms))
    attestation = decision.attestation
    if attestation is None:
        return
    write(ATTESTATION, attestation)
    lifecycle = LIFECYCLE.read(proposal, domain, subject)
    request = build_quarantine_request(
        attestation, lifecycle, decision.expected, is_fresh=decision.is_fresh, principal=principal
    )
    if request is not None:
        write(LIFECYCLE, apply_transition(lifecycle, request, proposal.wall_ms))
    state = get_recorded_integrity(attestation)
    has_failed = state is Integrity.FAILED
    has_recovered = attestation.previous_state == int(Integrity.FAILED)
    if request is None and not (
        not attestation.renewal and (has_failed or has_recovered or decision.updated_registers)
    ):
        # Routine results need no audit entry in addition to the attestation event.
        return
    outcome = audit_pb2.AUDIT_OUTCOME_DENIED if has_failed else audit_pb2.AUDIT_OUTCOME_ALLOWED
    detail = f"{state.name}: {format_findings(attestation) or attestation.reason}"
    if decision.updated_registers and decision.new_baseline is not None:
        latest_update = max(decision.new_baseline.updates, key=lambda update: update.accept_time.ToMilliseconds())
        detail = f"{state.name}: {_format_update(latest_update, decision.updated_registers)}"
    detail += "; the node is quarantined" if request is not None else ""
    record = _build_audit_record(submission.node, domain, outcome, attestation.reason, detail)
    write_audit(proposal, record, domain=domain)


def baseline_message(baseline: Baseline, now_ms: int, reason: str = "") -> attestation_pb2.AttestationBaseline:
    """Converts an attestation baseline to its protobuf message."""
    message = attestation_pb2.AttestationBaseline(public_key=baseline.public_key, reason=reason, time=timestamp(now_ms))
    for name, value in sorted(baseline.registers.items()):
        message.registers.add(register=name, value=value)
    for path, digest in baseline.files.items():
        message.files.add(name=path, digest=digest)
    message.configurations.update(baseline.configurations)
    message.updates.extend(baseline.updates)
    message.previous.extend(baseline.previous)
    message.boot_digest = baseline.boot_digest
    if baseline.counter_regression_ms:
        message.counter_regression_time.FromMilliseconds(baseline.counter_regression_ms)
    return message


def _format_update(update: Update, registers: Sequence[str]) -> str:
    """Describes an accepted update, such as "the update of sip to version 2.0 changed files, as declared by …"."""
    description = f"the {'removal' if update.is_removal else 'update'} of {update.component}"
    description += f" to version {update.version}" if update.version else ""
    attribution = f", as declared by {update.artifact}" if update.artifact else ""
    return f"{description} changed {', '.join(registers)}{attribution}"


def _build_audit_record(
    node: str, domain: str, outcome: audit_pb2.AuditOutcome, reason: str, message: str, source: str = ""
) -> audit_pb2.AuditRecord:
    return audit_pb2.AuditRecord(
        principal=f"node:{node}",
        action=ACTION,
        resource=f"domains/{domain}/nodes/{node}",
        source=source,
        outcome=outcome,
        reason=reason,
        message=message,
    )
