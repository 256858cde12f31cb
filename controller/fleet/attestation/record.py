"""Decides when new evidence is recorded, and whether a failure puts the node into quarantine.

A change of the state or of the findings is always recorded. Without changes, a verification is recorded again after
half of its validity time, so that all controllers know its age. Times are in milliseconds since the epoch.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from controller.fleet.attestation.baseline import Baseline, with_installed
from controller.fleet.attestation.boot_rules import (
    BOOT_LOG,
    KERNEL,
    SECURE_BOOT,
    ReleasedPrograms,
    appraise_boot,
    log_contradictions,
)
from controller.fleet.attestation.counters import (
    COUNTERS,
    NO_COUNTERS,
    Counters,
    open_step_back,
    step_back_finding,
)
from controller.fleet.attestation.policy import KEY, Expected, Verdict, appraise, expected_in
from controller.fleet.attestation.statement import Measurements
from controller.fleet.attestation.states import Evidence, Integrity, moved
from controller.fleet.facts import Facts, exists, home_of, some_of
from controller.fleet.lifecycle.stages import TRANSITIONS, Trigger, stage_of
from controller.fleet.lifecycle.transitions import TransitionRequest
from federation.events.aspects import (
    ACTUAL_STATE,
    ATTESTATION,
    ATTESTATION_BASELINE,
    ATTESTATION_TRIGGER,
)
from souverix.v1 import attestation_pb2, lifecycle_pb2, node_pb2

#: Share of the validity time after which a verification is recorded again.
RENEWED_AFTER: Final = 0.5

#: Most measured parts shown with all findings of a node. This limits the size of the event.
MAX_PARTS_SHOWN: Final = 64

#: Most findings named in a reason.
MAX_NAMED: Final = 3

#: What must happen before a node leaves the quarantine.
EXIT_CONDITION: Final = "it is verified again, or somebody overrides that with a reason"

_STATES: Final[frozenset[int]] = frozenset(Integrity)


def state_in(entry: attestation_pb2.NodeAttestation) -> Integrity:
    """Returns the recorded state. A state that this version does not know becomes UNKNOWN."""
    return Integrity(entry.state) if entry.state in _STATES else Integrity.UNKNOWN


def state_at(recorded: attestation_pb2.NodeAttestation | None, now_ms: int) -> Integrity:
    """Returns the present state: the recorded one, unless it has expired since."""
    if recorded is None:
        return Integrity.NEVER_ATTESTED
    state = state_in(recorded)
    if state is Integrity.VERIFIED and now_ms >= recorded.expire_time.ToMilliseconds():
        return moved(state, Evidence.AGED)
    return state


def verified_ms(recorded: attestation_pb2.NodeAttestation | None, now_ms: int) -> int | None:
    """Returns when a node was last verified, or None if the verification is no longer valid."""
    if recorded is None or state_at(recorded, now_ms) is not Integrity.VERIFIED:
        return None
    return recorded.last_verified_time.ToMilliseconds()


def next_record(
    recorded: attestation_pb2.NodeAttestation | None,
    verdict: Verdict,
    expected: Expected,
    now_ms: int,
    verifier: str,
    demand_ms: int | None,
) -> attestation_pb2.NodeAttestation | None:
    """Returns what to record, or None if nothing is new. It is a `renewal` if state and findings are unchanged.

    `demand_ms` is the time of the operator's request that is answered.
    """
    before = state_at(recorded, now_ms)
    if verdict.evidence is Evidence.AGED and before is not Integrity.EXPIRED:
        return None
    after = moved(before, verdict.evidence)
    old = recorded if recorded is not None else attestation_pb2.NodeAttestation()
    entry = attestation_pb2.NodeAttestation()
    entry.CopyFrom(old)
    entry.verifier = verifier
    if verdict.statement is not None:
        _fill_statement(entry, verdict.statement, now_ms)
        if demand_ms is not None:
            entry.trigger_time.FromMilliseconds(demand_ms)
    if verdict.evidence in _CONCLUSIVE:
        _fill_findings(entry, verdict)
    if verdict.evidence is Evidence.HOLDS:
        entry.last_verified_time.FromMilliseconds(now_ms)
        entry.expire_time.FromMilliseconds(now_ms + expected.max_age_ms)
        if not entry.HasField("initial_time"):
            entry.initial_time.FromMilliseconds(now_ms)
    # An expiry also changes the state, although it was not recorded.
    has_moved = after is not before or after is not state_in(old) or bool(verdict.updated)
    has_changed = has_moved or _findings_of(entry) != _findings_of(old)
    entry.renewal = not has_changed
    if has_changed:
        if has_moved:
            entry.previous_state = int(before if after is not before else state_in(old))  # type: ignore[assignment]
            entry.transition_time.FromMilliseconds(now_ms)
        entry.state = int(after)  # type: ignore[assignment]
        entry.reason = _reason_of(verdict)
    is_answer = verdict.statement is not None and demand_ms is not None
    has_new_measurements = entry.measurements_digest != old.measurements_digest
    if (
        has_changed
        or is_answer
        or has_new_measurements
        or _without_clock(entry) != _without_clock(old)
        or _needs_renewal(old, verdict, expected, now_ms)
    ):
        return entry
    return None


def quarantine(
    entry: attestation_pb2.NodeAttestation,
    lifecycle: lifecycle_pb2.LifecycleState | None,
    expected: Expected,
    *,
    is_fresh: bool,
    principal: str,
) -> TransitionRequest | None:
    """Returns the lifecycle transition to quarantine, if a failure requires it.

    Returns None if the domain's policy does not require it, or if the node cannot enter quarantine from its present
    stage. `is_fresh` means that the failure is new, or that an operator requested the attestation. A known failure does
    not undo an operator's override.
    """
    if not is_fresh or state_in(entry) is not Integrity.FAILED:
        return None
    if expected.on_failure < attestation_pb2.FAILURE_ACTION_QUARANTINE:
        return None
    # Some firmware writes wrong logs. Moving keys into a TPM must not take such a node out of service.
    if not expected.boot_rules and [each.register for each in entry.findings] == [BOOT_LOG]:
        return None
    if (stage_of(lifecycle), Trigger.QUARANTINE) not in TRANSITIONS:
        return None
    return TransitionRequest(
        Trigger.QUARANTINE,
        f"attestation failed: {format_findings(entry)}",
        exit_condition=EXIT_CONDITION,
        decided_by=principal,
        requires_attestation=True,
    )


def format_findings(entry: attestation_pb2.NodeAttestation) -> str:
    """Describes the findings in a few words, such as "agent.program BASELINE_MISMATCH"."""
    reason_of = attestation_pb2.FindingReason.Name
    parts = [
        each.message or f"{each.register} {reason_of(each.reason).removeprefix('FINDING_REASON_')}"
        for each in entry.findings
    ]
    return some_of(parts, MAX_NAMED)


#: Evidence that replaces the findings.
_CONCLUSIVE: Final = frozenset({Evidence.HOLDS, Evidence.CONTRADICTS})


def _needs_renewal(
    old: attestation_pb2.NodeAttestation, verdict: Verdict, expected: Expected, now_ms: int
) -> bool:
    """Returns whether a verification must be recorded again: it is old, or its validity became shorter."""
    if verdict.evidence is not Evidence.HOLDS:
        return False
    age_ms = now_ms - old.last_verified_time.ToMilliseconds()
    ends_later = old.expire_time.ToMilliseconds() > now_ms + expected.max_age_ms
    return ends_later or age_ms >= expected.max_age_ms * RENEWED_AFTER


_REASONS: Final = {
    Evidence.HOLDS: "AS_EXPECTED",
    Evidence.CONTRADICTS: "MEASUREMENTS_DIFFER",
    Evidence.NOT_EVALUATED: "EMPTY_POLICY",
    Evidence.SILENT: "NO_ANSWER",
    Evidence.AGED: "TOO_OLD",
}

_TPM_REASONS: Final = {
    COUNTERS: "TPM_STEPPED_BACK",
    BOOT_LOG: "BOOT_LOG_UNUSABLE",
    SECURE_BOOT: "BOOT_RULE_BROKEN",
    KERNEL: "BOOT_RULE_BROKEN",
}


def _reason_of(verdict: Verdict) -> str:
    names = [each.register for each in verdict.findings]
    if names == [KEY]:
        return "OTHER_KEY"
    if names and names[0] in _TPM_REASONS:
        return _TPM_REASONS[names[0]]
    return "UPDATED" if verdict.updated else _REASONS[verdict.evidence]


def _without_clock(entry: attestation_pb2.NodeAttestation) -> tuple[object, ...]:
    """Returns what must be recorded of a quote when it changes. The clock changes with each."""
    if not entry.HasField("tpm"):
        return ()
    tpm = entry.tpm
    starts = tpm.counters.reset_count, tpm.counters.restart_count
    return starts, tpm.boot, tpm.kernel_artifact, tpm.counter_regression


def _fill_statement(
    entry: attestation_pb2.NodeAttestation, measurements: Measurements, now_ms: int
) -> None:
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
    entry.scheme, entry.public_key, entry.run = (
        measurements.scheme,
        measurements.public_key,
        measurements.run,
    )


def _fill_findings(entry: attestation_pb2.NodeAttestation, verdict: Verdict) -> None:
    del entry.findings[:]
    remaining = MAX_PARTS_SHOWN
    for finding in verdict.findings:
        message = entry.findings.add()
        message.CopyFrom(finding)
        parts = [(part.name, part.digest) for part in finding.parts]
        if not parts and verdict.statement is not None:
            parts = verdict.statement.parts_of(finding.register)
        del message.parts[:]
        for name, digest in parts[:remaining]:
            message.parts.add(name=name, digest=digest)
        remaining -= len(message.parts)


def _findings_of(entry: attestation_pb2.NodeAttestation) -> list[tuple[str, int, str, str]]:
    return [(each.register, each.reason, each.measured, each.message) for each in entry.findings]


@dataclass(frozen=True, slots=True)
class Submission:
    """Evidence for one node: a statement, or evidence without one, such as a missing answer."""

    node: str
    domain: str
    statement: Measurements | Evidence
    #: Time of the operator's request that it answers.
    demand_ms: int | None = None
    #: The counters of the last quote by the same key, if this controller remembers them.
    last_counters: Counters = NO_COUNTERS

    @property
    def subject(self) -> str:
        """The subject, "nodes/{id}"."""
        return f"nodes/{self.node}"


@dataclass(frozen=True, slots=True)
class Decision:
    """What to record for one node. `is_fresh`: a failure is new, or an operator requested the attestation."""

    attestation: attestation_pb2.NodeAttestation | None
    is_fresh: bool
    new_baseline: Baseline | None
    expected: Expected
    #: The registers that an update has changed, if this is accepted now.
    updated: tuple[str, ...]

    @property
    def has_failed(self) -> bool:
        """Whether the node is not as expected."""
        return self.attestation is not None and state_in(self.attestation) is Integrity.FAILED


def decide(
    facts: Facts, submission: Submission, now_ms: int, verifier: str, released: ReleasedPrograms
) -> Decision | None:
    """Returns what to record, or None if nothing is new or the node no longer belongs to this domain."""
    subject, domain = submission.subject, submission.domain
    home = home_of(facts, subject)
    if home is None or home.domain != domain or not exists(facts, domain, subject):
        return None
    expected = expected_in(facts, domain)
    if submission.statement is Evidence.SILENT and not expected.has_expectations:
        return None
    recorded = ATTESTATION.read(facts, domain, subject)
    verdict = (
        Verdict(submission.statement)
        if isinstance(submission.statement, Evidence)
        else _appraise(
            facts, submission, submission.statement, recorded, expected, released, now_ms
        )
    )
    if verdict is None:
        return None
    demand_ms = submission.demand_ms
    if recorded is not None and demand_ms is not None:
        demand_ms = demand_ms if demand_ms > recorded.trigger_time.ToMilliseconds() else None
    entry = next_record(recorded, verdict, expected, now_ms, verifier, demand_ms)
    if entry is None and verdict.new_baseline is None:
        return None
    is_fresh = entry is not None and (not entry.renewal or demand_ms is not None)
    return Decision(entry, is_fresh, verdict.new_baseline, expected, verdict.updated)


def _appraise(
    facts: Facts,
    submission: Submission,
    measurements: Measurements,
    recorded: attestation_pb2.NodeAttestation | None,
    expected: Expected,
    released: ReleasedPrograms,
    now_ms: int,
) -> Verdict | None:
    """Appraises a statement against the boot rules and the baseline, including the node's installed updates.

    None: the result depends on an artifact that waits for its verdict.
    """
    domain, subject, quoted = submission.domain, submission.subject, measurements.tpm
    before = baseline_of(facts, domain, subject)
    current = installed_baseline(facts, domain, subject, now_ms)
    boot = appraise_boot(quoted.boot if quoted else None, expected.boot_rules, domain, released)
    findings = boot.findings
    if quoted is not None:
        if recorded is None or recorded.public_key != measurements.public_key:
            recorded = attestation_pb2.NodeAttestation()
        step = open_step_back(
            quoted.counters, submission.last_counters, recorded.tpm, before.step_back_ms, now_ms
        )
        tpm = attestation_pb2.TpmAttestation(
            kernel_artifact=boot.kernel_artifact, counter_regression=step
        )
        tpm.MergeFrom(quoted)
        measurements = replace(measurements, tpm=tpm)
        # Without a policy, nothing could end the failure.
        if expected.has_expectations:
            findings = findings or log_contradictions(quoted.boot, before.boot_digest)
            if step is not None:
                findings = (step_back_finding(step), *findings)
    verdict = appraise(measurements, expected, current, findings)
    if verdict.evidence is Evidence.HOLDS and boot.is_open:
        return None
    if verdict.evidence is not Evidence.HOLDS or current == before:
        return verdict
    updated = (n for n, v in current.registers.items() if v != before.registers.get(n))
    return replace(
        verdict, new_baseline=verdict.new_baseline or current, updated=tuple(sorted(updated))
    )


def installed_baseline(facts: Facts, domain: str, subject: str, now_ms: int) -> Baseline:
    """Returns the accepted measurements and key of a node, after the updates that it reports as installed."""
    before = baseline_of(facts, domain, subject)
    if not before.open_updates:
        return before
    reported = ACTUAL_STATE.read(facts, domain, subject) or node_pb2.ActualState()
    return with_installed(before, reported, now_ms)


def baseline_of(facts: Facts, domain: str, subject: str) -> Baseline:
    """Returns the accepted measurements and key of a node."""
    attestation_baseline: attestation_pb2.AttestationBaseline | None = ATTESTATION_BASELINE.read(
        facts, domain, subject
    )
    if attestation_baseline is None:
        return Baseline()
    return Baseline(
        {each.register: each.value for each in attestation_baseline.registers},
        attestation_baseline.public_key,
        {each.name: each.digest for each in attestation_baseline.files},
        tuple(attestation_baseline.updates),
        tuple(attestation_baseline.previous),
        attestation_baseline.counter_regression_time.ToMilliseconds(),
        attestation_baseline.boot_digest,
        dict(attestation_baseline.configurations),
    )


def open_demand_ms(facts: Facts, domain: str, subject: str) -> int | None:
    """Returns when an operator requested an attestation that has not arrived yet, or None."""
    demand: attestation_pb2.AttestationTrigger | None = ATTESTATION_TRIGGER.read(
        facts, domain, subject
    )
    if demand is None:
        return None
    recorded = ATTESTATION.read(facts, domain, subject)
    requested_ms = demand.time.ToMilliseconds()
    answered_ms = recorded.trigger_time.ToMilliseconds() if recorded is not None else 0
    return requested_ms if requested_ms > answered_ms else None
