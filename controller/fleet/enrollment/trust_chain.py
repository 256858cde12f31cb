"""Builds a node's chain of trust, from the TPM manufacturer to the running software, with the evidence for
each step.
"""

import hashlib
from collections.abc import Iterator

from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.attestation.boot_rules import BOOT_LOG, BOOT_RULES
from controller.fleet.domain_rules import find_domain_requiring_hardware_keys
from controller.fleet.enrollment import hardware
from controller.fleet.state_view import StateView
from federation.events.aspects import ATTESTATION, TRUST_CHAIN
from souverix.formatting import enum_field_name
from souverix.v1 import attestation_pb2, node_pb2
from souverix.v1.supply_chain_pb2 import (
    KEY_STORAGE_HARDWARE,
    TRUST_BASIS_DECLARED,
    TRUST_BASIS_FAILED,
    TRUST_BASIS_HARDWARE,
    TRUST_BASIS_NONE,
    TRUST_BASIS_SOFTWARE,
    TrustBasis,
)
from souverix.v1.tpm_pb2 import TpmBinding

#: The fields of a `TrustStep`.
_TrustStepFields = tuple[str, TrustBasis, str]

_USABLE_LOG_STATES = (attestation_pb2.BOOT_LOG_STATE_MATCHES, attestation_pb2.BOOT_LOG_STATE_PARTIAL)

_SECURE_BOOT = {attestation_pb2.SECURE_BOOT_STATE_ON: "on", attestation_pb2.SECURE_BOOT_STATE_OFF: "off"}


def get_latest_bound_quote(
    binding: TpmBinding, attestation: attestation_pb2.NodeAttestation | None
) -> attestation_pb2.TpmAttestation | None:
    """Returns the TPM data from the last attestation, if that was a quote signed by the currently bound key."""
    key = hashlib.sha256(binding.attestation_key).digest()
    return attestation.tpm if attestation and attestation.HasField("tpm") and attestation.public_key == key else None


def fill_trust_chain(node: node_pb2.Node, state_view: StateView, now_ms: int) -> None:
    """Populates `trust.tpm` and `trust.steps`. The trust score and `key_storage` must already be set."""
    trust = node.trust
    if binding := read_active_binding(state_view, node.domain, node.id):
        trust.tpm.CopyFrom(binding)
        steps = list(_steps_with_tpm(node, state_view, now_ms))
    elif trust.key_storage:
        requiring_domain = find_domain_requiring_hardware_keys(state_view, node.domain)
        requirement_note = requiring_domain and f"; {requiring_domain} requires hardware keys"
        steps = [
            (
                "keys",
                TRUST_BASIS_SOFTWARE,
                f"no TPM is bound, so the keys can be copied with the disk{requirement_note}",
            ),
            ("certificate", *_describe_certificate(node, state_view, TRUST_BASIS_SOFTWARE, now_ms)),
            ("boot", TRUST_BASIS_NONE, "boot cannot be verified without a TPM"),
        ]
    else:
        return
    software_message = "versions, file measurements and serial numbers are self-reported by the agent"
    for name, basis, message in (*steps, ("software", TRUST_BASIS_SOFTWARE, software_message)):
        trust.steps.add(name=name, basis=basis, message=message)


def _steps_with_tpm(node: node_pb2.Node, state_view: StateView, now_ms: int) -> Iterator[_TrustStepFields]:
    """Yields the chain-of-trust steps for a node that is bound to a TPM."""
    binding = node.trust.tpm
    attestation = ATTESTATION.read(state_view, node.domain, node.name)
    quote = get_latest_bound_quote(binding, attestation)
    is_genuine = node.trust.key_storage == KEY_STORAGE_HARDWARE
    origin = "; ".join(_describe_origin(node, state_view))
    origin_basis = TRUST_BASIS_DECLARED if is_genuine else TRUST_BASIS_NONE
    if quote and quote.HasField("counter_regression"):
        origin_basis = TRUST_BASIS_FAILED
        origin += "; the TPM's counters went backwards, which suggests a clone"
    elif not is_genuine:
        origin += "; the TPM could be a simulator"
    # Evidence from a possibly simulated TPM is no stronger than a software claim.
    basis = TRUST_BASIS_HARDWARE if is_genuine else TRUST_BASIS_SOFTWARE
    yield "origin", origin_basis, origin
    yield "endorsement key", basis, binding.endorsement_key
    yield "attestation key", basis, "stored in the same TPM as the endorsement key"
    yield "keys", basis, "the TLS key and the secrets key cannot leave this TPM"
    yield "certificate", *_describe_certificate(node, state_view, basis, now_ms)
    if quote is None or attestation is None:
        yield "boot", TRUST_BASIS_NONE, "no quote has been recorded for this attestation key"
    elif problems := [
        finding.message for finding in attestation.findings if finding.register in (BOOT_LOG, *BOOT_RULES)
    ]:
        yield "boot", TRUST_BASIS_FAILED, "; ".join(problems)
    elif quote.boot.log_state not in _USABLE_LOG_STATES:
        state = enum_field_name(quote.boot, "log_state")
        # A mismatch that was accepted, or that no rule depends on, has no finding but still contradicts the TPM.
        is_changed = any(trust_reason.reason == "BOOT_LOG_CHANGED" for trust_reason in node.trust.reasons)
        message = f"the boot log is {state}: {quote.boot.message}"
        yield "boot", TRUST_BASIS_FAILED if is_changed else TRUST_BASIS_NONE, message
    else:
        time = f"{attestation.statement_time.ToDatetime():%Y-%m-%d %H:%M} UTC"
        yield "boot", basis, f"quoted at {time}: {'; '.join(_describe_boot(quote))}"


def _describe_boot(quote: attestation_pb2.TpmAttestation) -> Iterator[str]:
    """Yields phrases that describe what a quote proves about the boot, and what it leaves open."""
    yield f"secure boot is {_SECURE_BOOT.get(quote.boot.secure_boot, 'not measured')}"
    if quote.kernel_artifact:
        yield f"the kernel is from {quote.kernel_artifact}"
    else:
        yield "the kernel is not matched to a release"
    if quote.boot.log_state == attestation_pb2.BOOT_LOG_STATE_PARTIAL:
        yield quote.boot.message
    if quote.uncovered_parts:
        yield f"not covered: {', '.join(quote.uncovered_parts)}"


def _describe_origin(node: node_pb2.Node, state_view: StateView) -> Iterator[str]:
    """Yields phrases that describe the evidence for the TPM being genuine, including evidence that is missing or
    withdrawn.
    """
    binding = node.trust.tpm
    if domain := hardware.listing_domain(state_view, node.domain, node.id, binding.endorsement_key):
        yield f"endorsement key registered in {domain}"
    else:
        yield "endorsement key not registered for this node"
    if hardware.trusts_root(state_view, node.domain, binding.manufacturer_root):
        yield f"certified by the manufacturer {binding.manufacturer}"
    elif binding.manufacturer:
        yield f"the root CA of manufacturer {binding.manufacturer} is no longer trusted"
    elif binding.manufacturer_error:
        yield f"manufacturer not verified at enrollment: {binding.manufacturer_error}"
    if binding.approve_principal:
        yield f"approved by {binding.approve_principal}"


def _describe_certificate(
    node: node_pb2.Node, state_view: StateView, basis: TrustBasis, now_ms: int
) -> tuple[TrustBasis, str]:
    chain = TRUST_CHAIN.read(state_view, node.domain, node.name)
    bound_ms = node.trust.tpm.time.ToMilliseconds()
    if not chain or not chain.certificates or chain.validate_time.ToMilliseconds() < bound_ms:
        return TRUST_BASIS_NONE, "the node has not presented a certificate for these keys"
    for trust_reason in node.trust.reasons:
        if trust_reason.reason in ("CERTIFICATE_REVOKED", "AUTHORITY_REVOKED"):
            return TRUST_BASIS_FAILED, trust_reason.message
    leaf = chain.certificates[0]
    is_expired = leaf.valid_until_time.ToMilliseconds() <= now_ms
    note = "; the last known certificate has expired" if is_expired else ""
    return basis, f"issued for the node's TLS key by {leaf.issuer}{note}"
