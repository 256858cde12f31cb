"""Reads the binding of a node to the keys in its TPM."""

from __future__ import annotations

from controller.fleet.facts import Facts
from federation.events.aspects import TPM_BINDING
from souverix.v1.tpm_pb2 import TpmBinding


def binding_of(facts: Facts, domain: str, node: str) -> TpmBinding | None:
    """Returns the binding of a node that lives in `domain`. None: it has none, or it is released."""
    return in_force(TPM_BINDING.read(facts, domain, f"nodes/{node}"))


def in_force(recorded: TpmBinding | None) -> TpmBinding | None:
    """Returns a value of the fact, unless it is a release."""
    return recorded if recorded is not None and recorded.endorsement_key else None


def is_hardware(binding: TpmBinding | None) -> bool:
    """Tells whether a list, a maker or a person says that the bound TPM is real. If not, it could be a simulator."""
    return binding is not None and bool(binding.evidence)
