"""Decides when to record attestation evidence, and whether a failure quarantines the node.

A change in state or findings is always recorded. An unchanged verification is recorded again halfway through its
lifetime, so that other controllers know that it is still current. Times are in milliseconds since the epoch.
"""

from dataclasses import dataclass, replace
from typing import Final

from controller.fleet.attestation.baseline import Baseline, accept_installed_updates
from controller.fleet.attestation.boot_rules import (
    BOOT_LOG,
    KERNEL,
    SECURE_BOOT,
    ReleasedPrograms,
    appraise_boot,
    check_boot_log,
)
from controller.fleet.attestation.counters import (
    COUNTERS,
    NO_COUNTERS,
    Counters,
    build_regression_finding,
    find_counter_regression,
)
from controller.fleet.attestation.policy import (
    KEY,
    AttestationVerdict,
    EffectiveAttestationPolicy,
    appraise,
    resolve_attestation_policy,
)
from controller.fleet.attestation.statement import Measurements
from controller.fleet.attestation.states import AttestationEvidence, Integrity, next_integrity_state
from controller.fleet.lifecycle.stages import TRANSITIONS, LifecycleTrigger, get_lifecycle_stage
from controller.fleet.lifecycle.transitions import TransitionRequest
from controller.fleet.state_view import StateView, exists, find_node_placement, summarize_names
from federation.events.aspects import ACTUAL_STATE, ATTESTATION, ATTESTATION_BASELINE, ATTESTATION_TRIGGER
from souverix.v1 import attestation_pb2, lifecycle_pb2, node_pb2

#: Fraction of a verification's lifetime after which it is recorded again.
RENEWAL_FRACTION: Final = 0.5

#: Maximum number of measured parts across all findings for a node. Limits the event size.
MAX_PARTS_SHOWN: Final = 64

#: Maximum number of findings listed in a reason.
MAX_LISTED_FINDINGS: Final = 3

#: The condition for releasing a node from quarantine.
EXIT_CONDITION: Final = "the node passes attestation, or an operator overrides the check with a reason"

_STATES: Final[frozenset[int]] = frozenset(Integrity)


def get_recorded_integrity(entry: attestation_pb2.NodeAttestation) -> Integrity:
    """Returns the recorded attestation state, or UNKNOWN if the value is not recognised."""
    return Integrity(entry.state) if entry.state in _STATES else Integrity.UNKNOWN


def evaluate_integrity(attestation: attestation_pb2.NodeAttestation | None, now_ms: int) -> Integrity:
    """Returns the attestation state at `now_ms`, taking expiry into account."""
    if attestation is None:
        return Integrity.NEVER_ATTESTED
    state = get_recorded_integrity(attestation)
    if state is Integrity.VERIFIED and now_ms >= attestation.expire_time.ToMilliseconds():
        return next_integrity_state(state, AttestationEvidence.AGED)
    return state


def verified_ms(attestation: attestation_pb2.NodeAttestation | None, now_ms: int) -> int | None:
    """Returns when a node was last verified, or None if the verification is no longer valid."""
    if attestation is None or evaluate_integrity(attestation, now_ms) is not Integrity.VERIFIED:
        return None
    return attestation.last_verified_time.ToMilliseconds()


def build_next_record(
    stored_record: attestation_pb2.NodeAttestation | None,
    verdict: AttestationVerdict,
    policy: EffectiveAttestationPolicy,
    now_ms: int,
    verifier: str,
    trigger_ms: int | None,
) -> attestation_pb2.NodeAttestation | None:
    """Builds a node's next attestation record, or returns None if there is nothing new to record.

    The record is marked as a `renewal` if the state and findings are unchanged.

    Args:
        stored_record: The current record, if any.
        verdict: The result of the latest appraisal.
        policy: The effective attestation policy.
        verifier: The controller that performed the appraisal.
        trigger_ms: The time of the operator request that the statement answers, if any.
    """
    old_state = evaluate_integrity(stored_record, now_ms)
    if verdict.evidence is AttestationEvidence.AGED and old_state is not Integrity.EXPIRED:
        return None
    new_state = next_integrity_state(old_state, verdict.evidence)
    old_entry = stored_record if stored_record is not None else attestation_pb2.NodeAttestation()
    entry = attestation_pb2.NodeAttestation()
    entry.CopyFrom(old_entry)
    entry.verifier = verifier
    if verdict.statement is not None:
        _fill_statement(entry, verdict.statement, now_ms)
        if trigger_ms is not None:
            entry.trigger_time.FromMilliseconds(trigger_ms)
    if verdict.evidence in _CONCLUSIVE_EVIDENCE:
        _fill_findings(entry, verdict)
    if verdict.evidence is AttestationEvidence.HOLDS:
        entry.last_verified_time.FromMilliseconds(now_ms)
        entry.expire_time.FromMilliseconds(now_ms + policy.max_age_ms)
        if not entry.HasField("initial_time"):
            entry.initial_time.FromMilliseconds(now_ms)
    # An expiry is a state change too, even if it was never recorded.
    has_transitioned = (
        new_state is not old_state
        or new_state is not get_recorded_integrity(old_entry)
        or bool(verdict.updated_registers)
    )
    has_changed = has_transitioned or _comparable_findings(entry) != _comparable_findings(old_entry)
    entry.renewal = not has_changed
    if has_changed:
        if has_transitioned:
            entry.previous_state = int(old_state if new_state is not old_state else get_recorded_integrity(old_entry))  # type: ignore[assignment]
            entry.transition_time.FromMilliseconds(now_ms)
        entry.state = int(new_state)  # type: ignore[assignment]
        entry.reason = _verdict_reason(verdict)
    answers_operator_request = verdict.statement is not None and trigger_ms is not None
    has_new_measurements = entry.measurements_digest != old_entry.measurements_digest
    if (
        has_changed
        or answers_operator_request
        or has_new_measurements
        or _stable_tpm_fields(entry) != _stable_tpm_fields(old_entry)
        or _needs_renewal(old_entry, verdict, policy, now_ms)
    ):
        return entry
    return None


def build_quarantine_request(
    entry: attestation_pb2.NodeAttestation,
    lifecycle: lifecycle_pb2.LifecycleState | None,
    policy: EffectiveAttestationPolicy,
    *,
    is_fresh: bool,
    principal: str,
) -> TransitionRequest | None:
    """Builds the request to quarantine a node that failed attestation.

    Returns None if the policy does not call for quarantine, or if the node cannot be quarantined from its current
    stage.

    Args:
        entry: The new attestation record.
        lifecycle: The node's current lifecycle state.
        policy: The effective attestation policy.
        is_fresh: Whether the failure is new or an operator requested the attestation. A known failure must not undo an
            operator's override.
        principal: The principal recorded as having decided on the quarantine.
    """
    if not is_fresh or get_recorded_integrity(entry) is not Integrity.FAILED:
        return None
    if policy.on_failure < attestation_pb2.FAILURE_ACTION_QUARANTINE:
        return None
    # Some firmware writes incorrect boot logs. Moving keys into a TPM must not take such a node out of service.
    if not policy.boot_rules and [finding.register for finding in entry.findings] == [BOOT_LOG]:
        return None
    if (get_lifecycle_stage(lifecycle), LifecycleTrigger.QUARANTINE) not in TRANSITIONS:
        return None
    return TransitionRequest(
        LifecycleTrigger.QUARANTINE,
        f"attestation failed: {format_findings(entry)}",
        exit_condition=EXIT_CONDITION,
        decided_by=principal,
        requires_attestation=True,
    )


def format_findings(entry: attestation_pb2.NodeAttestation) -> str:
    """Returns a short summary of the findings, such as "agent.program BASELINE_MISMATCH"."""
    reason_name = attestation_pb2.FindingReason.Name
    parts = [
        finding.message or f"{finding.register} {reason_name(finding.reason).removeprefix('FINDING_REASON_')}"
        for finding in entry.findings
    ]
    return summarize_names(parts, MAX_LISTED_FINDINGS)


#: The kinds of evidence that replace the recorded findings.
_CONCLUSIVE_EVIDENCE: Final = frozenset({AttestationEvidence.HOLDS, AttestationEvidence.CONTRADICTS})


def _needs_renewal(
    old_record: attestation_pb2.NodeAttestation,
    verdict: AttestationVerdict,
    policy: EffectiveAttestationPolicy,
    now_ms: int,
) -> bool:
    """Returns whether a verification must be recorded again, because it is old or the policy shortened its lifetime."""
    if verdict.evidence is not AttestationEvidence.HOLDS:
        return False
    age_ms = now_ms - old_record.last_verified_time.ToMilliseconds()
    exceeds_max_age = old_record.expire_time.ToMilliseconds() > now_ms + policy.max_age_ms
    return exceeds_max_age or age_ms >= policy.max_age_ms * RENEWAL_FRACTION


_REASONS: Final = {
    AttestationEvidence.HOLDS: "AS_EXPECTED",
    AttestationEvidence.CONTRADICTS: "MEASUREMENTS_DIFFER",
    AttestationEvidence.NOT_EVALUATED: "EMPTY_POLICY",
    AttestationEvidence.SILENT: "NO_ANSWER",
    AttestationEvidence.AGED: "TOO_OLD",
}

_TPM_REASONS: Final = {
    COUNTERS: "TPM_STEPPED_BACK",
    BOOT_LOG: "BOOT_LOG_UNUSABLE",
    SECURE_BOOT: "BOOT_RULE_BROKEN",
    KERNEL: "BOOT_RULE_BROKEN",
}


def _verdict_reason(verdict: AttestationVerdict) -> str:
    names = [finding.register for finding in verdict.findings]
    if names == [KEY]:
        return "OTHER_KEY"
    if names and names[0] in _TPM_REASONS:
        return _TPM_REASONS[names[0]]
    return "UPDATED" if verdict.updated_registers else _REASONS[verdict.evidence]


def _stable_tpm_fields(entry: attestation_pb2.NodeAttestation) -> tuple[object, ...]:
    """Returns the TPM fields whose changes must be recorded. Excludes the clock, which changes with every quote."""
    if not entry.HasField("tpm"):
        return ()
    tpm = entry.tpm
    boot_counters = tpm.counters.reset_count, tpm.counters.restart_count
    return boot_counters, tpm.boot, tpm.kernel_artifact, list(tpm.uncovered_parts), tpm.counter_regression


def _fill_statement(entry: attestation_pb2.NodeAttestation, measurements: Measurements, now_ms: int) -> None:
    del entry.registers[:]
    for name, value in sorted(measurements.registers.items()):
        entry.registers.add(register=name, value=value)
    entry.measurements_digest = measurements.digest
    entry.statement_time.FromMilliseconds(now_ms)
    entry.ClearField("tpm")
    if measurements.tpm is not None:
        entry.tpm.CopyFrom(measurements.tpm)
    entry.ClearField("node_time")
    if measurements.node_ms is not None:
        entry.node_time.FromMilliseconds(measurements.node_ms)
    entry.scheme, entry.public_key, entry.agent_instance_id = (
        measurements.scheme,
        measurements.public_key,
        measurements.agent_instance_id,
    )


def _fill_findings(entry: attestation_pb2.NodeAttestation, verdict: AttestationVerdict) -> None:
    del entry.findings[:]
    remaining_parts = MAX_PARTS_SHOWN
    for finding in verdict.findings:
        message = entry.findings.add()
        message.CopyFrom(finding)
        parts = [(part.name, part.digest) for part in finding.parts]
        if not parts and verdict.statement is not None:
            parts = verdict.statement.get_parts(finding.register)
        del message.parts[:]
        for name, digest in parts[:remaining_parts]:
            message.parts.add(name=name, digest=digest)
        remaining_parts -= len(message.parts)


def _comparable_findings(entry: attestation_pb2.NodeAttestation) -> list[tuple[str, int, str, str]]:
    return [(finding.register, finding.reason, finding.measured, finding.message) for finding in entry.findings]


@dataclass(frozen=True, slots=True)
class Submission:
    """Evidence submitted for a node: either a verified statement or an observation such as an unanswered challenge."""

    node: str
    domain: str
    statement: Measurements | AttestationEvidence
    #: Time of the operator request that the statement answers, if any.
    trigger_ms: int | None = None
    #: The counters of the previous quote from the same key, if they are cached.
    last_counters: Counters = NO_COUNTERS

    @property
    def subject(self) -> str:
        """The node's subject, "nodes/{id}"."""
        return f"nodes/{self.node}"


@dataclass(frozen=True, slots=True)
class AttestationDecision:
    """The records to write for a node. `is_fresh` is true if the result is new or an operator requested the
    attestation.
    """

    attestation: attestation_pb2.NodeAttestation | None
    is_fresh: bool
    new_baseline: Baseline | None
    expected: EffectiveAttestationPolicy
    #: The registers changed by an update that this decision accepts into the baseline.
    updated_registers: tuple[str, ...]

    @property
    def has_failed(self) -> bool:
        """Whether the new attestation record has the state FAILED."""
        return self.attestation is not None and get_recorded_integrity(self.attestation) is Integrity.FAILED


def decide_attestation(
    state_view: StateView, submission: Submission, now_ms: int, verifier: str, released_programs: ReleasedPrograms
) -> AttestationDecision | None:
    """Appraises a submission and returns the records to write.

    Returns None if there is nothing new to record, or if the node has left the submission's domain.

    Args:
        state_view: The replicated state.
        submission: The evidence to appraise.
        verifier: The controller that performs the appraisal.
        released_programs: The EFI programs that artifacts declare, for the boot rules.
    """
    subject, domain = submission.subject, submission.domain
    placement = find_node_placement(state_view, subject)
    if placement is None or placement.domain != domain or not exists(state_view, domain, subject):
        return None
    policy = resolve_attestation_policy(state_view, domain)
    if submission.statement is AttestationEvidence.SILENT and not policy.has_expectations:
        return None
    stored_record = ATTESTATION.read(state_view, domain, subject)
    verdict = (
        AttestationVerdict(submission.statement)
        if isinstance(submission.statement, AttestationEvidence)
        else _appraise(state_view, submission, submission.statement, stored_record, policy, released_programs, now_ms)
    )
    if verdict is None:
        return None
    trigger_ms = submission.trigger_ms
    if stored_record is not None and trigger_ms is not None:
        trigger_ms = trigger_ms if trigger_ms > stored_record.trigger_time.ToMilliseconds() else None
    entry = build_next_record(stored_record, verdict, policy, now_ms, verifier, trigger_ms)
    if entry is None and verdict.new_baseline is None:
        return None
    is_fresh = entry is not None and (not entry.renewal or trigger_ms is not None)
    return AttestationDecision(entry, is_fresh, verdict.new_baseline, policy, verdict.updated_registers)


def _appraise(
    state_view: StateView,
    submission: Submission,
    measurements: Measurements,
    stored_record: attestation_pb2.NodeAttestation | None,
    policy: EffectiveAttestationPolicy,
    released_programs: ReleasedPrograms,
    now_ms: int,
) -> AttestationVerdict | None:
    """Appraises a statement against the boot rules and the baseline, including the node's installed updates.

    Returns None if the result depends on an artifact whose verification is still pending.
    """
    domain, subject, tpm_quote = submission.domain, submission.subject, measurements.tpm
    stored_baseline = read_baseline(state_view, domain, subject)
    updated_baseline = get_installed_baseline(state_view, domain, subject, now_ms)
    boot = appraise_boot(tpm_quote.boot if tpm_quote else None, policy.boot_rules, domain, released_programs)
    findings = boot.findings
    if tpm_quote is not None:
        if stored_record is None or stored_record.public_key != measurements.public_key:
            stored_record = attestation_pb2.NodeAttestation()
        regression = find_counter_regression(
            tpm_quote.counters,
            submission.last_counters,
            stored_record.tpm,
            stored_baseline.counter_regression_ms,
            now_ms,
        )
        tpm = attestation_pb2.TpmAttestation(
            kernel_artifact=boot.kernel_artifact, uncovered_parts=boot.uncovered_parts, counter_regression=regression
        )
        tpm.MergeFrom(tpm_quote)
        measurements = replace(measurements, tpm=tpm)
        # Skip these checks if there is no policy, because the node could then never leave the FAILED state.
        if policy.has_expectations:
            if not policy.boot_rules:
                findings = check_boot_log(tpm_quote.boot, stored_baseline.boot_digest)
            if regression is not None:
                findings = (build_regression_finding(regression), *findings)
    verdict = appraise(measurements, policy, updated_baseline, findings)
    if verdict.evidence is AttestationEvidence.HOLDS and boot.is_pending:
        return None
    if verdict.evidence is not AttestationEvidence.HOLDS or updated_baseline == stored_baseline:
        return verdict
    changed_registers = (
        register
        for register, value in updated_baseline.registers.items()
        if value != stored_baseline.registers.get(register)
    )
    return replace(
        verdict,
        new_baseline=verdict.new_baseline or updated_baseline,
        updated_registers=tuple(sorted(changed_registers)),
    )


def get_installed_baseline(state_view: StateView, domain: str, subject: str, now_ms: int) -> Baseline:
    """Returns a node's baseline after accepting the updates that the node reports as installed.

    Args:
        state_view: The replicated state.
        domain: The node's domain.
        subject: The node's subject, "nodes/{id}".
        now_ms: The acceptance time to record for newly installed updates.
    """
    baseline = read_baseline(state_view, domain, subject)
    if not baseline.pending_updates:
        return baseline
    actual_state = ACTUAL_STATE.read(state_view, domain, subject) or node_pb2.ActualState()
    return accept_installed_updates(baseline, actual_state, now_ms)


def read_baseline(state_view: StateView, domain: str, subject: str) -> Baseline:
    """Returns a node's stored baseline, or an empty baseline if there is none."""
    attestation_baseline: attestation_pb2.AttestationBaseline | None = ATTESTATION_BASELINE.read(
        state_view, domain, subject
    )
    if attestation_baseline is None:
        return Baseline()
    return Baseline(
        {measurement.register: measurement.value for measurement in attestation_baseline.registers},
        attestation_baseline.public_key,
        {file.name: file.digest for file in attestation_baseline.files},
        tuple(attestation_baseline.updates),
        tuple(attestation_baseline.previous),
        attestation_baseline.counter_regression_time.ToMilliseconds(),
        attestation_baseline.boot_digest,
        dict(attestation_baseline.configurations),
    )


def find_pending_trigger_ms(state_view: StateView, domain: str, subject: str) -> int | None:
    """Returns the time of an operator's attestation request that is still unanswered, or None."""
    trigger: attestation_pb2.AttestationTrigger | None = ATTESTATION_TRIGGER.read(state_view, domain, subject)
    if trigger is None:
        return None
    attestation = ATTESTATION.read(state_view, domain, subject)
    requested_ms = trigger.time.ToMilliseconds()
    answered_ms = attestation.trigger_time.ToMilliseconds() if attestation is not None else 0
    return requested_ms if requested_ms > answered_ms else None
