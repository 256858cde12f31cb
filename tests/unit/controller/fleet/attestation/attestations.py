"""Builds attestation statements, policies and records."""

from collections.abc import Mapping

from controller.fleet.attestation.policy import EffectiveAttestationPolicy
from controller.fleet.attestation.statement import Measurements
from souverix.v1 import attestation_pb2

KEY, OTHER_KEY = b"\x0a" * 32, b"\x0b" * 32
NOW_MS = 1_800_000_000_000
MAX_AGE_MS = 3 * 3_600_000


def register_value(number: int) -> str:
    return f"sha256:{number:064x}"


def build_statement(key: bytes = KEY, /, **registers: int) -> Measurements:
    """Returns a statement. The values of its registers are numbers."""
    values = {name: register_value(number) for name, number in registers.items()}
    return Measurements(values, "ed25519", key, "instance-1", NOW_MS, lambda name: [(f"{name}.file", values[name])])


def build_expectation(
    *pinned: str,
    on_failure: int = attestation_pb2.FAILURE_ACTION_ATTENTION,
    rules: Mapping[str, set[int]] | None = None,
) -> EffectiveAttestationPolicy:
    """Returns an expectation with pinned registers and per-register rules."""
    allowed_values = tuple((name, frozenset(map(register_value, allowed))) for name, allowed in (rules or {}).items())
    return EffectiveAttestationPolicy(allowed_values, frozenset(pinned), 3_600_000, MAX_AGE_MS, on_failure)
