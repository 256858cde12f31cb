"""The limits of attestation policies."""

from collections.abc import Sized
from typing import Final

from google.protobuf.duration_pb2 import Duration

from federation.errors import InvalidField
from federation.limits.values import ApplyRule, check_size, enforce
from souverix.v1 import attestation_pb2

#: Maximum number of rules per policy.
MAX_RULES: Final = 64

#: Maximum number of registers in a statement. For comparison, a TPM has 24 PCRs.
MAX_REGISTERS: Final = 32

#: More frequent challenges would add measurement load on every node for little benefit.
MIN_INTERVAL_MS: Final = 10_000
MAX_INTERVAL_MS: Final = 30 * 86_400_000
MAX_AGE_MS: Final = 90 * 86_400_000


def check_attestation_limits(spec: attestation_pb2.AttestationPolicySpec, *, apply: ApplyRule = enforce) -> None:
    """Validates an attestation policy spec. Raises `InvalidWrite` for the first invalid field."""
    apply((), check_size, spec, "spec")
    apply(("rules",), _check_count, spec.rules, "spec.rules", MAX_RULES, "rules")
    apply(
        ("pinned_registers",), _check_count, spec.pinned_registers, "spec.pinned_registers", MAX_REGISTERS, "registers"
    )
    apply((), _check_durations, spec)


def _check_count(entries: Sized, field: str, limit: int, noun: str) -> None:
    if len(entries) > limit:
        raise InvalidField(field, f"must have at most {limit} {noun}")


def _check_durations(spec: attestation_pb2.AttestationPolicySpec) -> None:
    interval_ms = _milliseconds(spec.interval) if spec.HasField("interval") else None
    if interval_ms is not None and not MIN_INTERVAL_MS <= interval_ms <= MAX_INTERVAL_MS:
        raise InvalidField("spec.interval", "must be between 10 s and 30 days")
    if not spec.HasField("max_age"):
        return
    max_age_ms = _milliseconds(spec.max_age)
    min_age_ms = 2 * (interval_ms or MIN_INTERVAL_MS)
    if not min_age_ms <= max_age_ms <= MAX_AGE_MS:
        raise InvalidField(
            "spec.max_age",
            f"must be between {min_age_ms // 1000} s (twice the interval) and 90 days, so that "
            "attestations do not expire between challenges",
        )


def _milliseconds(duration: Duration) -> int:
    return duration.seconds * 1000 + duration.nanos // 1_000_000
