"""The trust chain of a node: each step from the manufacturer of its TPM to its software, and what the step rests on."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.attestation.boot_rules import BOOT_LOG, BOOT_RULES
from controller.fleet.domain_rules import demanding_domain
from controller.fleet.enrollment import hardware
from controller.fleet.facts import Facts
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
_Step = tuple[str, TrustBasis, str]

_SECURE_BOOT = {
    attestation_pb2.SECURE_BOOT_STATE_ON: "on",
    attestation_pb2.SECURE_BOOT_STATE_OFF: "off",
}


def quote_by(
    binding: TpmBinding, attested: attestation_pb2.NodeAttestation | None
) -> attestation_pb2.TpmAttestation | None:
    """Returns what the last statement has proved, if it is a quote by the key that is bound now."""
    key = hashlib.sha256(binding.attestation_key).digest()
    return (
        attested.tpm
        if attested and attested.HasField("tpm") and attested.public_key == key
        else None
    )


def fill_trust_chain(node: node_pb2.Node, facts: Facts, now_ms: int) -> None:
    """Fills `trust.tpm` and `trust.steps`, after the score and `key_storage`."""
    trust = node.trust
    if binding := read_active_binding(facts, node.domain, node.id):
        trust.tpm.CopyFrom(binding)
        steps = list(_steps_with_tpm(node, facts, now_ms))
    elif trust.key_storage:
        demanding = demanding_domain(facts, node.domain)
        demand = demanding and f"; {demanding} demands hardware keys"
        steps = [
            (
                "keys",
                TRUST_BASIS_SOFTWARE,
                f"no TPM is bound, so a copy of the disk may have them{demand}",
            ),
            ("certificate", *_certificate(node, facts, TRUST_BASIS_SOFTWARE, now_ms)),
            ("boot", TRUST_BASIS_NONE, "only a TPM can prove it"),
        ]
    else:
        return
    said = "the agent reports versions, measured files and serial numbers"
    for name, basis, message in (*steps, ("software", TRUST_BASIS_SOFTWARE, said)):
        trust.steps.add(name=name, basis=basis, message=message)


def _steps_with_tpm(node: node_pb2.Node, facts: Facts, now_ms: int) -> Iterator[_Step]:
    binding = node.trust.tpm
    attested = ATTESTATION.read(facts, node.domain, node.name)
    quote = quote_by(binding, attested)
    is_real = node.trust.key_storage == KEY_STORAGE_HARDWARE
    origin = "; ".join(_origin(node, facts))
    origin_basis = TRUST_BASIS_DECLARED if is_real else TRUST_BASIS_NONE
    if quote and quote.HasField("counter_regression"):
        origin_basis = TRUST_BASIS_FAILED
        origin += "; but its counters have stepped back, as those of a copy do"
    elif not is_real:
        origin += "; so the TPM could be a simulator"
    # What a simulator proves is the word of software.
    basis = TRUST_BASIS_HARDWARE if is_real else TRUST_BASIS_SOFTWARE
    yield "origin", origin_basis, origin
    yield "endorsement key", basis, binding.endorsement_key
    yield "attestation key", basis, "it is in the TPM with this endorsement key"
    yield "keys", basis, "the keys for TLS and for secrets are fixed to this TPM"
    yield "certificate", *_certificate(node, facts, basis, now_ms)
    if quote is None or attested is None:
        yield "boot", TRUST_BASIS_NONE, "no quote by this attestation key is known here"
    elif faults := [
        each.message for each in attested.findings if each.register in (BOOT_LOG, *BOOT_RULES)
    ]:
        yield "boot", TRUST_BASIS_FAILED, "; ".join(faults)
    elif quote.boot.log_state != attestation_pb2.BOOT_LOG_STATE_MATCHES:
        state = enum_field_name(quote.boot, "log_state")
        # A log that a person has accepted is no finding, but the TPM still contradicts it.
        is_changed = any(each.reason == "BOOT_LOG_CHANGED" for each in node.trust.reasons)
        message = f"the boot log is {state}: {quote.boot.message}"
        yield "boot", TRUST_BASIS_FAILED if is_changed else TRUST_BASIS_NONE, message
    else:
        time = f"{attested.statement_time.ToDatetime():%Y-%m-%d %H:%M} UTC"
        secure_boot = _SECURE_BOOT.get(quote.boot.secure_boot, "not measured")
        kernel = (
            f"that of {quote.kernel_artifact}"
            if quote.kernel_artifact
            else "not matched to a release"
        )
        yield (
            "boot",
            basis,
            f"quoted at {time}: secure boot is {secure_boot}; the kernel is {kernel}",
        )


def _origin(node: node_pb2.Node, facts: Facts) -> Iterator[str]:
    """Yields who vouches for the TPM, and who no longer does."""
    binding = node.trust.tpm
    if domain := hardware.listing_domain(facts, node.domain, node.id, binding.endorsement_key):
        yield f"on the list of {domain}"
    else:
        yield "on no list for this node"
    if hardware.trusts_root(facts, node.domain, binding.manufacturer_root):
        yield f"certified by the manufacturer {binding.manufacturer}"
    elif binding.manufacturer:
        yield f"the root of its manufacturer {binding.manufacturer} is no longer trusted"
    if binding.approve_principal:
        yield f"approved by {binding.approve_principal}"


def _certificate(
    node: node_pb2.Node, facts: Facts, basis: TrustBasis, now_ms: int
) -> tuple[TrustBasis, str]:
    chain = TRUST_CHAIN.read(facts, node.domain, node.name)
    bound_ms = node.trust.tpm.time.ToMilliseconds()
    if not chain or not chain.certificates or chain.validate_time.ToMilliseconds() < bound_ms:
        return TRUST_BASIS_NONE, "it has not presented one for these keys"
    for each in node.trust.reasons:
        if each.reason in ("CERTIFICATE_REVOKED", "AUTHORITY_REVOKED"):
            return TRUST_BASIS_FAILED, each.message
    leaf = chain.certificates[0]
    expired = leaf.valid_until_time.ToMilliseconds() <= now_ms
    note = "; the last one that is known here has expired" if expired else ""
    return basis, f"issued for its TLS key by {leaf.issuer}{note}"
