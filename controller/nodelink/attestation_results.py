"""Writes the results of attestations, and audits them. The audit of refused statements is rate-limited."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Any

from controller.fleet.attestation.baseline import Baseline, Update
from controller.fleet.attestation.record import (
    AttestationDecision,
    Submission,
    build_quarantine_request,
    format_findings,
    recorded_integrity,
)
from controller.fleet.attestation.statement import StatementRejected
from controller.fleet.attestation.states import Integrity
from controller.fleet.audit.entries import write_audit
from controller.fleet.facts import timestamp
from controller.fleet.lifecycle.transitions import transit
from controller.scheduling.token_bucket import TokenBucket
from federation.events.aspects import ATTESTATION, ATTESTATION_BASELINE, LIFECYCLE
from federation.events.identifiers import Aspect
from federation.writes.proposal import Proposal
from souverix.v1 import attestation_pb2, audit_pb2

ACTION = "node.attest"

#: Rate (per second) and burst of audited refusals. Each entry is sent to every level above, so agents must not be able
#: to cause many.
REFUSALS_PER_S = 1.0
REFUSALS_BURST = 20

#: Seconds between two audit entries for the same refusal of one node.
REPEATED_AFTER_S = 600.0

#: Refusals remembered to detect repeats, and refusals that may wait to be audited.
MAX_REMEMBERED = 4096
MAX_WAITING = 64


#: An audit entry, and the domain of its node.
Entry = tuple[str, audit_pb2.AuditRecord]


class Refusals:
    """The refusals of one replica that wait to be audited. Times are monotonic seconds."""

    def __init__(self, now_s: float) -> None:
        self._rate = TokenBucket(REFUSALS_PER_S, REFUSALS_BURST, now_s)
        self._audited: OrderedDict[tuple[str, str], float] = OrderedDict()
        self._waiting: list[Entry] = []

    def note(
        self, node: str, domain: str, refused: StatementRejected, source: str, now_s: float
    ) -> bool:
        """Adds a refusal, unless it is a repeat or there are too many. Returns whether it was added."""
        key = (node, refused.reason)
        earlier_s = self._audited.get(key)
        if earlier_s is not None and now_s - earlier_s < REPEATED_AFTER_S:
            return False
        if len(self._waiting) >= MAX_WAITING or not self._rate.take(now_s):
            return False
        self._audited[key] = now_s
        self._audited.move_to_end(key)
        while len(self._audited) > MAX_REMEMBERED:
            self._audited.popitem(last=False)
        denied = audit_pb2.AUDIT_OUTCOME_DENIED
        record = _record(node, domain, denied, refused.reason, refused.message, source)
        self._waiting.append((domain, record))
        return True

    def take(self) -> list[Entry]:
        """Removes and returns the waiting refusals."""
        waiting, self._waiting = self._waiting, []
        return waiting


def draft_refusals(proposal: Proposal, refusals: list[Entry]) -> None:
    """Writes audit entries for refused statements."""
    for domain, record in refusals:
        write_audit(proposal, record, domain=domain)


def draft_decision(proposal: Proposal, given: Submission, decision: AttestationDecision) -> None:
    """Writes the decision about one node. Also quarantines the node if its domain's policy demands that."""
    domain, subject = given.domain, given.subject
    principal = f"controller:{proposal.identity.controller}"

    def write(aspect: Aspect, body: Any) -> None:
        proposal.write(domain, subject, aspect, body, principal=principal)

    if decision.new_baseline is not None:
        write(ATTESTATION_BASELINE, baseline_message(decision.new_baseline, proposal.wall_ms))
    entry = decision.attestation
    if entry is None:
        return
    write(ATTESTATION, entry)
    lifecycle = LIFECYCLE.read(proposal, domain, subject)
    request = build_quarantine_request(
        entry, lifecycle, decision.expected, is_fresh=decision.is_fresh, principal=principal
    )
    if request is not None:
        write(LIFECYCLE, transit(lifecycle, request, proposal.wall_ms))
    state = recorded_integrity(entry)
    failed = state is Integrity.FAILED
    recovered = entry.previous_state == int(Integrity.FAILED)
    if request is None and not (not entry.renewal and (failed or recovered or decision.updated)):
        # Other successful attestations are not audited. Their events are enough.
        return
    outcome = audit_pb2.AUDIT_OUTCOME_DENIED if failed else audit_pb2.AUDIT_OUTCOME_ALLOWED
    detail = f"{state.name}: {format_findings(entry) or entry.reason}"
    if decision.updated and decision.new_baseline is not None:
        newest = max(
            decision.new_baseline.updates, key=lambda each: each.accept_time.ToMilliseconds()
        )
        detail = f"{state.name}: {_format_update(newest, decision.updated)}"
    detail += "; the node is quarantined" if request is not None else ""
    record = _record(given.node, domain, outcome, entry.reason, detail)
    write_audit(proposal, record, domain=domain)


def baseline_message(
    baseline: Baseline, now_ms: int, reason: str = ""
) -> attestation_pb2.AttestationBaseline:
    """Returns the message for a baseline."""
    message = attestation_pb2.AttestationBaseline(
        public_key=baseline.public_key, reason=reason, time=timestamp(now_ms)
    )
    for name, value in sorted(baseline.registers.items()):
        message.registers.add(register=name, value=value)
    for path, digest in baseline.files.items():
        message.files.add(name=path, digest=digest)
    message.configurations.update(baseline.configurations)
    message.updates.extend(baseline.updates)
    message.previous.extend(baseline.previous)
    message.boot_digest = baseline.boot_digest
    if baseline.step_back_ms:
        message.counter_regression_time.FromMilliseconds(baseline.step_back_ms)
    return message


def _format_update(update: Update, registers: Sequence[str]) -> str:
    """Describes an accepted update, such as "the update of sip to version 2.0 has changed files, as stated by …"."""
    what = f"the {'removal' if update.is_removal else 'update'} of {update.component}"
    what += f" to version {update.version}" if update.version else ""
    stated = f", as stated by {update.artifact}" if update.artifact else ""
    return f"{what} has changed {', '.join(registers)}{stated}"


def _record(
    node: str,
    domain: str,
    outcome: audit_pb2.AuditOutcome,
    reason: str,
    message: str,
    source: str = "",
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
