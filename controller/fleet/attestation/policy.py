"""The attestation policy of a domain, combined from the policies along its path, and the appraisal of statements
against it.

A lower domain can require more, but never less. All rules of all levels must hold, and pinned registers add up. The
shortest times and the most severe action apply.
"""

from __future__ import annotations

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
from controller.fleet.attestation.states import Evidence
from controller.fleet.facts import Facts, state_of
from federation.events.aspects import ATTESTATION_POLICY
from federation.events.identifiers import Key
from souverix.internal.v1 import event_pb2
from souverix.v1 import attestation_pb2

#: Default interval between challenges of a node. Changes are noticed within an hour, and a controller with a hundred
#: thousand nodes judges thirty statements a second.
DEFAULT_INTERVAL_MS: Final = 3_600_000

#: Default validity of a verification, in intervals. Allows for one lost challenge and a short outage of the link.
DEFAULT_AGE_INTERVALS: Final = 3

#: Size of the cache of combined policies, keyed by their events.
MERGE_CACHE_SIZE: Final = 1024


@dataclass(frozen=True, slots=True)
class Expected:
    """The effective policy of a domain."""

    #: Pairs of a register and its allowed values. All must hold.
    rules: tuple[tuple[str, frozenset[str]], ...]
    pinned: frozenset[str]
    interval_ms: int
    max_age_ms: int
    on_failure: int
    #: The boot rules, each with the topmost domain that sets it.
    boot_rules: Mapping[str, str] = field(default_factory=dict)

    @property
    def has_expectations(self) -> bool:
        """Returns whether anything is expected. Only then must nodes attest."""
        return bool(self.rules or self.pinned or self.boot_rules)


def expected_in(facts: Facts, domain: str) -> Expected:
    """Returns the effective policy for the nodes of a domain."""
    path = state_of(facts).authority.path_of(domain) or (domain,)
    winners = (
        facts.winner(Key(ancestor, f"domains/{ancestor}", ATTESTATION_POLICY)) for ancestor in path
    )
    pairs = zip(path, winners, strict=True)
    return _merged(tuple((owner, winner.raw) for owner, winner in pairs if winner is not None))


def effective_policy(facts: Facts, domain: str) -> attestation_pb2.AttestationPolicySpec:
    """Returns the same as `expected_in`, as a protobuf message."""
    expected = expected_in(facts, domain)
    spec = attestation_pb2.AttestationPolicySpec(
        pinned_registers=sorted(expected.pinned),
        interval=timedelta(milliseconds=expected.interval_ms),
        max_age=timedelta(milliseconds=expected.max_age_ms),
        on_failure=expected.on_failure,  # type: ignore[arg-type]
    )
    for register, allowed in expected.rules:
        spec.rules.add(register=register, allowed=sorted(allowed))
    for name in expected.boot_rules:
        spec.rules.add(register=name)
    return spec


@lru_cache(MERGE_CACHE_SIZE)
def _merged(events: tuple[tuple[str, bytes], ...]) -> Expected:
    boot_rules: dict[str, str] = {}
    rules: list[tuple[str, frozenset[str]]] = []
    pinned: set[str] = set()
    intervals, ages = [], []
    action: int = attestation_pb2.FAILURE_ACTION_UNSPECIFIED
    for domain, event in events:
        spec = event_pb2.Event.FromString(event).attestation_policy
        for rule in spec.rules:
            if rule.register in BOOT_RULES and not rule.allowed:
                boot_rules.setdefault(rule.register, domain)
            else:
                rules.append((rule.register, frozenset(rule.allowed)))
        pinned.update(spec.pinned_registers)
        action = max(action, spec.on_failure)
        if spec.HasField("interval"):
            intervals.append(spec.interval.ToMilliseconds())
        if spec.HasField("max_age"):
            ages.append(spec.max_age.ToMilliseconds())
    interval_ms = min(intervals, default=DEFAULT_INTERVAL_MS)
    max_age_ms = min(ages, default=DEFAULT_AGE_INTERVALS * interval_ms)
    return Expected(
        tuple(rules),
        frozenset(pinned),
        # At least two challenges within the validity time. Otherwise a verification could expire between two
        # challenges.
        min(interval_ms, max_age_ms // 2),
        max_age_ms,
        action or attestation_pb2.FAILURE_ACTION_ATTENTION,
        boot_rules,
    )


#: Name of the attestation key among the findings.
KEY: Final = "key"

_R = attestation_pb2.FindingReason


Finding = attestation_pb2.RegisterFinding
MeasuredPart = attestation_pb2.MeasuredPart


@dataclass(frozen=True, slots=True)
class Verdict:
    """Evidence for one node. `statement` is the appraised statement, or None if there is none."""

    evidence: Evidence
    statement: Measurements | None = None
    findings: tuple[Finding, ...] = ()
    #: The new baseline, if values were accepted at first use or with an update. None: unchanged.
    new_baseline: Baseline | None = None
    #: The registers that an update has changed, if this statement is the first with it installed.
    updated: tuple[str, ...] = ()


def appraise(
    measurements: Measurements,
    expected: Expected,
    baseline: Baseline,
    tpm_findings: tuple[Finding, ...] = (),
) -> Verdict:
    """Compares a statement with the policy and the baseline. New values are accepted at first use only if everything
    else holds. So a node that breaks a rule cannot set its baseline. `tpm_findings` are about its boot and counters.
    """
    if not expected.has_expectations and not baseline.public_key:
        return Verdict(Evidence.NOT_EVALUATED, measurements)
    findings = tpm_findings + _findings(measurements, expected, baseline)
    if findings:
        return Verdict(Evidence.CONTRADICTS, measurements, findings)
    checked = expected.pinned | {name for name, _ in expected.rules}
    if CONFIGURATION in checked and uninspected_components(measurements):
        # An unknown configuration neither fails nor renews the attestation.
        return Verdict(Evidence.SILENT)
    if not expected.has_expectations:
        return Verdict(Evidence.NOT_EVALUATED, measurements)
    new = {
        name: measurements.registers[name]
        for name in expected.pinned
        if name not in baseline.registers
    }
    files = baseline.files or _files_in(measurements, expected, {**baseline.registers, **new})
    new_baseline = replace(
        baseline,
        registers={**baseline.registers, **new},
        public_key=measurements.public_key,
        files=files,
    )
    if CONFIGURATION in expected.pinned and not new_baseline.knows_configurations:
        parts = measurements.parts_of(CONFIGURATION)
        new_baseline = replace(new_baseline, configurations=dict(parts[:MAX_FILES]))
    return Verdict(
        Evidence.HOLDS, measurements, (), new_baseline if new_baseline != baseline else None
    )


def _files_in(
    measurements: Measurements, expected: Expected, accepted: Mapping[str, str]
) -> dict[str, str]:
    """Returns the digests of the measured files, if their register is pinned and has its accepted value."""
    if FILES not in expected.pinned or measurements.registers[FILES] != accepted[FILES]:
        return {}
    parts = measurements.parts_of(FILES)
    return dict(parts) if len(parts) <= MAX_FILES else {}


def accepted(
    registers: Mapping[str, str], public_key: bytes, expected: Expected, baseline: Baseline
) -> Baseline:
    """Returns the baseline after an operator has accepted the measurements. Replaces only the pinned registers.

    If the files have changed, their digests follow with the next statement, which the acceptance demands.
    """
    retained = {n: v for n, v in baseline.registers.items() if n not in expected.pinned}
    new = {name: registers[name] for name in expected.pinned if name in registers}
    files = baseline.files if new.get(FILES) == baseline.registers.get(FILES) else {}
    return replace(baseline, registers={**retained, **new}, public_key=public_key, files=files)


def forbidden(registers: Mapping[str, str], expected: Expected) -> list[str]:
    """Returns registers that break the domain's rules, or are missing. An operator cannot accept these."""
    broken = {name for name, allowed in expected.rules if registers.get(name) not in allowed}
    return sorted(broken | {name for name in expected.pinned if name not in registers})


def _findings(
    measurements: Measurements, expected: Expected, baseline: Baseline
) -> tuple[Finding, ...]:
    findings: dict[str, Finding] = {}

    def add(name: str, reason: attestation_pb2.FindingReason, expected_value: str = "") -> None:
        measured = (
            measurements.public_key.hex() if name == KEY else measurements.registers.get(name, "")
        )
        findings[name] = Finding(
            register=name, reason=reason, measured=measured, expected=expected_value
        )

    # The binding decides which key may sign a quote.
    if measurements.tpm is None and baseline.public_key not in (b"", measurements.public_key):
        add(KEY, _R.FINDING_REASON_OTHER_KEY, baseline.public_key.hex())
    for name, allowed in expected.rules:
        if name not in measurements.registers:
            add(name, _R.FINDING_REASON_MISSING)
        elif name == CONFIGURATION and uninspected_components(measurements):
            continue
        elif measurements.registers[name] not in allowed:
            add(name, _R.FINDING_REASON_NOT_ALLOWED, *(allowed if len(allowed) == 1 else ()))
    for name in sorted(expected.pinned - findings.keys()):
        pinned = baseline.registers.get(name, "")
        if name not in measurements.registers:
            add(name, _R.FINDING_REASON_MISSING, pinned)
        elif not is_expected(baseline, name, measurements):
            add(name, _R.FINDING_REASON_BASELINE_MISMATCH, pinned)
            if name == FILES:
                mismatches = unexpected_files(baseline, measurements.parts_of(FILES)) or ()
                findings[name].parts.extend(MeasuredPart(name=n, digest=d) for n, d in mismatches)
    return tuple(findings[name] for name in sorted(findings))
