"""Merges the attestation policies of a domain and its ancestors, and appraises statements against the result.

A subdomain can tighten the policy but never relax it. The rules and pinned registers of all levels apply, along with
the shortest durations and the most severe failure action.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import lru_cache
from typing import Final

from controller.fleet.attestation.baseline import (
    CONFIGURATION,
    FILES,
    MAX_FILES,
    Baseline,
    is_expected,
    unexpected_files,
    uninspected_components,
)
from controller.fleet.attestation.boot_rules import BOOT_RULES
from controller.fleet.attestation.statement import Measurements
from controller.fleet.attestation.states import AttestationEvidence
from controller.fleet.state_view import StateView, committed_state
from federation.events.aspects import ATTESTATION_POLICY
from federation.events.features import is_understood
from federation.events.identifiers import Key
from souverix.internal.v1 import event_pb2
from souverix.v1 import attestation_pb2

#: Default interval between challenges to a node. Changes are detected within an hour, and a controller with 100,000
#: nodes appraises about 30 statements per second.
DEFAULT_INTERVAL_MS: Final = 3_600_000

#: Default lifetime of a verification, in intervals. Tolerates one lost challenge and a short link outage.
DEFAULT_AGE_INTERVALS: Final = 3

#: Size of the merged policy cache, which is keyed by the policy events.
MERGE_CACHE_SIZE: Final = 1024


@dataclass(frozen=True, slots=True)
class EffectiveAttestationPolicy:
    """A domain's effective attestation policy."""

    #: (register, allowed values) pairs, all of which must be satisfied.
    rules: tuple[tuple[str, frozenset[str]], ...]
    pinned: frozenset[str]
    interval_ms: int
    max_age_ms: int
    on_failure: int
    #: Maps each boot rule to the topmost domain that sets it.
    boot_rules: Mapping[str, str] = field(default_factory=dict)
    #: False if a policy has settings from a later release. No statement can then verify a node.
    is_enforceable: bool = True

    @property
    def has_expectations(self) -> bool:
        """Whether the policy checks anything. Nodes are only required to attest if it does."""
        return bool(self.rules or self.pinned or self.boot_rules) or not self.is_enforceable


def resolve_attestation_policy(state_view: StateView, domain: str) -> EffectiveAttestationPolicy:
    """Returns the effective attestation policy for the nodes in a domain."""
    path = committed_state(state_view).authority.get_path(domain) or (domain,)
    winners = (state_view.winner(Key(ancestor, f"domains/{ancestor}", ATTESTATION_POLICY)) for ancestor in path)
    pairs = zip(path, winners, strict=True)
    return _merge_policies(tuple((owner, winner.raw) for owner, winner in pairs if winner is not None))


def get_effective_policy_spec(state_view: StateView, domain: str) -> attestation_pb2.AttestationPolicySpec:
    """Returns a domain's effective attestation policy as a protobuf message."""
    policy = resolve_attestation_policy(state_view, domain)
    spec = attestation_pb2.AttestationPolicySpec(
        pinned_registers=sorted(policy.pinned),
        interval=timedelta(milliseconds=policy.interval_ms),
        max_age=timedelta(milliseconds=policy.max_age_ms),
        on_failure=policy.on_failure,  # type: ignore[arg-type]
    )
    for register, allowed_values in policy.rules:
        spec.rules.add(register=register, allowed=sorted(allowed_values))
    for name in policy.boot_rules:
        spec.rules.add(register=name)
    return spec


@lru_cache(MERGE_CACHE_SIZE)
def _merge_policies(events: tuple[tuple[str, bytes], ...]) -> EffectiveAttestationPolicy:
    """Merges (domain, serialized policy event) pairs into one policy, using the strictest value of each setting."""
    boot_rules: dict[str, str] = {}
    rules: list[tuple[str, frozenset[str]]] = []
    pinned_registers: set[str] = set()
    intervals, ages = [], []
    action: int = attestation_pb2.FAILURE_ACTION_UNSPECIFIED
    is_enforceable = True
    for domain, event in events:
        spec = event_pb2.Event.FromString(event).attestation_policy
        is_enforceable &= is_understood(spec)
        for rule in spec.rules:
            if rule.register in BOOT_RULES and not rule.allowed:
                boot_rules.setdefault(rule.register, domain)
            else:
                rules.append((rule.register, frozenset(rule.allowed)))
        pinned_registers.update(spec.pinned_registers)
        action = max(action, spec.on_failure)
        if spec.HasField("interval"):
            intervals.append(spec.interval.ToMilliseconds())
        if spec.HasField("max_age"):
            ages.append(spec.max_age.ToMilliseconds())
    interval_ms = min(intervals, default=DEFAULT_INTERVAL_MS)
    max_age_ms = min(ages, default=DEFAULT_AGE_INTERVALS * interval_ms)
    return EffectiveAttestationPolicy(
        tuple(rules),
        frozenset(pinned_registers),
        # Challenge at least twice per `max_age`, so that a verification cannot expire between challenges.
        min(interval_ms, max_age_ms // 2),
        max_age_ms,
        action or attestation_pb2.FAILURE_ACTION_ATTENTION,
        boot_rules,
        is_enforceable,
    )


#: The pseudo-register name used in findings about the attestation key.
KEY: Final = "key"

_FindingReason = attestation_pb2.FindingReason


Finding = attestation_pb2.RegisterFinding
MeasuredPart = attestation_pb2.MeasuredPart


@dataclass(frozen=True, slots=True)
class AttestationVerdict:
    """The result of appraising a node. `statement` is None if there was no statement to appraise."""

    evidence: AttestationEvidence
    statement: Measurements | None = None
    findings: tuple[Finding, ...] = ()
    #: The new baseline if values were accepted on first use or through an update, otherwise None.
    new_baseline: Baseline | None = None
    #: The registers that an update changed. Set only for the first statement after the update was installed.
    updated_registers: tuple[str, ...] = ()


def appraise(
    measurements: Measurements,
    expected: EffectiveAttestationPolicy,
    baseline: Baseline,
    tpm_findings: tuple[Finding, ...] = (),
) -> AttestationVerdict:
    """Compares a statement with the policy and the baseline.

    New values are trusted on first use only if every other check passes, so a node that violates a rule cannot
    establish its baseline.

    Args:
        measurements: The content of the verified statement.
        expected: The effective attestation policy.
        baseline: The node's accepted measurements.
        tpm_findings: Findings from the boot and TPM counter checks.
    """
    if not expected.has_expectations and not baseline.public_key:
        return AttestationVerdict(AttestationEvidence.NOT_EVALUATED, measurements)
    findings = tpm_findings + _collect_findings(measurements, expected, baseline)
    if findings:
        return AttestationVerdict(AttestationEvidence.CONTRADICTS, measurements, findings)
    checked_registers = expected.pinned | {name for name, _ in expected.rules}
    if not expected.is_enforceable or (CONFIGURATION in checked_registers and uninspected_components(measurements)):
        # An unknown rule or configuration neither fails nor renews the attestation.
        return AttestationVerdict(AttestationEvidence.SILENT)
    if not expected.has_expectations:
        return AttestationVerdict(AttestationEvidence.NOT_EVALUATED, measurements)
    first_use_values = {
        name: measurements.registers[name] for name in expected.pinned if name not in baseline.registers
    }
    files = baseline.files or _get_pinned_file_digests(
        measurements, expected, {**baseline.registers, **first_use_values}
    )
    new_baseline = replace(
        baseline, registers={**baseline.registers, **first_use_values}, public_key=measurements.public_key, files=files
    )
    if CONFIGURATION in expected.pinned and not new_baseline.knows_configurations:
        parts = measurements.get_parts(CONFIGURATION)
        new_baseline = replace(new_baseline, configurations=dict(parts[:MAX_FILES]))
    return AttestationVerdict(
        AttestationEvidence.HOLDS, measurements, (), new_baseline if new_baseline != baseline else None
    )


def _get_pinned_file_digests(
    measurements: Measurements, expected: EffectiveAttestationPolicy, accepted: Mapping[str, str]
) -> dict[str, str]:
    """Returns the digests of the measured files, if their register is pinned and has its accepted value."""
    if FILES not in expected.pinned or measurements.registers[FILES] != accepted[FILES]:
        return {}
    parts = measurements.get_parts(FILES)
    return dict(parts) if len(parts) <= MAX_FILES else {}


def accept_measurements(
    registers: Mapping[str, str], public_key: bytes, expected: EffectiveAttestationPolicy, baseline: Baseline
) -> Baseline:
    """Returns the baseline after an operator has accepted a node's measurements.

    If the measured files have changed, the per-file digests are cleared. Accepting triggers a new attestation, which
    fills them in again.

    Args:
        registers: The measured register values, by name.
        public_key: The attestation key to accept.
        expected: The effective policy. Only the registers that it pins are replaced.
        baseline: The current baseline.
    """
    retained_registers = {
        register: value for register, value in baseline.registers.items() if register not in expected.pinned
    }
    accepted_values = {name: registers[name] for name in expected.pinned if name in registers}
    files = baseline.files if accepted_values.get(FILES) == baseline.registers.get(FILES) else {}
    return replace(baseline, registers={**retained_registers, **accepted_values}, public_key=public_key, files=files)


def find_forbidden_registers(registers: Mapping[str, str], expected: EffectiveAttestationPolicy) -> list[str]:
    """Returns the registers that violate a policy rule or are missing. An operator cannot accept these."""
    violations = {name for name, allowed_values in expected.rules if registers.get(name) not in allowed_values}
    return sorted(violations | {name for name in expected.pinned if name not in registers})


def _collect_findings(
    measurements: Measurements, expected: EffectiveAttestationPolicy, baseline: Baseline
) -> tuple[Finding, ...]:
    findings: dict[str, Finding] = {}

    def add(name: str, reason: attestation_pb2.FindingReason, expected_value: str = "") -> None:
        measured_value = measurements.public_key.hex() if name == KEY else measurements.registers.get(name, "")
        findings[name] = Finding(register=name, reason=reason, measured=measured_value, expected=expected_value)

    # For a quote, the key has already been checked against the TPM binding.
    if measurements.tpm is None and baseline.public_key not in (b"", measurements.public_key):
        add(KEY, _FindingReason.FINDING_REASON_OTHER_KEY, baseline.public_key.hex())
    for name, allowed_values in expected.rules:
        if name not in measurements.registers:
            add(name, _FindingReason.FINDING_REASON_MISSING)
        elif name == CONFIGURATION and uninspected_components(measurements):
            continue
        elif measurements.registers[name] not in allowed_values:
            add(name, _FindingReason.FINDING_REASON_NOT_ALLOWED, *(allowed_values if len(allowed_values) == 1 else ()))
    for name in sorted(expected.pinned - findings.keys()):
        pinned_value = baseline.registers.get(name, "")
        if name not in measurements.registers:
            add(name, _FindingReason.FINDING_REASON_MISSING, pinned_value)
        elif not is_expected(baseline, name, measurements):
            add(name, _FindingReason.FINDING_REASON_BASELINE_MISMATCH, pinned_value)
            if name == FILES:
                mismatches = unexpected_files(baseline, measurements.get_parts(FILES)) or ()
                findings[name].parts.extend(MeasuredPart(name=path, digest=digest) for path, digest in mismatches)
    return tuple(findings[name] for name in sorted(findings))
