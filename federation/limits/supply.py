"""The limits of supply policies."""

from collections.abc import Sequence
from typing import Final

from federation.errors import InvalidField
from federation.limits.values import MAX_WORD_BYTES, ApplyRule, check_size, check_text, enforce
from souverix.v1 import artifact_pb2, supply_chain_pb2

#: Maximum number of signers in one policy.
MAX_SIGNERS: Final = 64
MAX_SIGNER_LIST_ITEMS: Final = 64

#: The highest build level in SLSA v1.0.
MAX_BUILD_LEVEL: Final = 3


def check_supply_limits(spec: artifact_pb2.SupplyPolicySpec, *, apply: ApplyRule = enforce) -> None:
    """Validates a supply policy spec. Raises `InvalidWrite` for the first invalid field."""
    apply((), check_size, spec, "spec")
    apply(("requirements",), _check_requirements, spec.requirements)
    apply(("min_slsa_build_level",), _check_build_level, spec.min_slsa_build_level, "spec.min_slsa_build_level")
    apply(("severity_limit",), _check_severity_limit, spec.severity_limit)
    apply(("signers",), _check_signer_list, spec.signers)
    for index, signer in enumerate(spec.signers):
        apply(("signers",), _check_signer, signer, f"spec.signers[{index}]")


def _check_requirements(requirements: Sequence[int]) -> None:
    valid_requirements = artifact_pb2.Requirement.values()[1:]
    for index, requirement in enumerate(requirements):
        if requirement not in valid_requirements:
            raise InvalidField(f"spec.requirements[{index}]", "is not a supported requirement")


def _check_build_level(level: int, field: str) -> None:
    if level > MAX_BUILD_LEVEL:
        raise InvalidField(field, f"must be between 0 and {MAX_BUILD_LEVEL}")


def _check_severity_limit(limit: int) -> None:
    if limit == supply_chain_pb2.VULNERABILITY_SEVERITY_UNKNOWN:
        raise InvalidField("spec.severity_limit", "must be unset or a specific severity, such as HIGH")


def _check_signer_list(signers: Sequence[artifact_pb2.TrustedSigner]) -> None:
    if len(signers) > MAX_SIGNERS:
        raise InvalidField("spec.signers", f"must have at most {MAX_SIGNERS} signers")
    names = [signer.name for signer in signers]
    for index, name in enumerate(names):
        if not name or names.index(name) != index:
            raise InvalidField(f"spec.signers[{index}].name", "must be non-empty and unique")


def _check_signer(signer: artifact_pb2.TrustedSigner, field: str) -> None:
    check_text(signer.name, f"{field}.name", MAX_WORD_BYTES)
    uses = artifact_pb2.SignerUse.values()[1:]
    if not signer.uses or any(use not in uses for use in signer.uses):
        names = ", ".join(name for name in artifact_pb2.SignerUse.keys()[1:])
        raise InvalidField(f"{field}.uses", f"must list one or more of {names}")
    for list_name in ("components", "builder_ids"):
        entries = getattr(signer, list_name)
        if len(entries) > MAX_SIGNER_LIST_ITEMS:
            raise InvalidField(f"{field}.{list_name}", f"must have at most {MAX_SIGNER_LIST_ITEMS} entries")
        for index, entry in enumerate(entries):
            check_text(entry, f"{field}.{list_name}[{index}]")
    _check_build_level(signer.slsa_build_level, f"{field}.slsa_build_level")
