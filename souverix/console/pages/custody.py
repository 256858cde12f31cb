"""A node's chain of custody, from the factory to the running system.

A link is only as strong as its evidence. For example, a firmware release can have a valid signature, but nothing
measures the firmware on the node, so that link is "reported" at best.
"""

import enum
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from souverix.client.software import DIGEST_DIGITS, build_software_rows
from souverix.console.display import enum_label, format_date, humanize_name, short_name
from souverix.v1 import node_pb2, supply_chain_pb2


class Mark(enum.StrEnum):
    """The strength of a link's evidence, from weakest to strongest."""

    #: A check did not pass.
    FAILED = "failed"
    #: This controller has no evidence, or the evidence has expired.
    UNKNOWN = "unknown"
    #: The node or an operator states it, without proof.
    REPORTED = "reported"
    #: A trusted signature or a genuine TPM proves it.
    VERIFIED = "verified"


class Link(NamedTuple):
    """One link in the chain of custody."""

    name: str
    mark: Mark
    #: One line that justifies the mark.
    summary: str
    #: The supporting facts, as (label, value). Facts with an empty value are not shown.
    evidence: list[tuple[str, str]]


#: The mark and the label for each basis of a trust step.
_BASES: Mapping[int, tuple[Mark, str]] = {
    supply_chain_pb2.TRUST_BASIS_FAILED: (Mark.FAILED, "failed"),
    supply_chain_pb2.TRUST_BASIS_SOFTWARE: (Mark.REPORTED, "self-reported"),
    supply_chain_pb2.TRUST_BASIS_DECLARED: (Mark.REPORTED, "declared"),
    supply_chain_pb2.TRUST_BASIS_HARDWARE: (Mark.VERIFIED, "hardware-verified"),
}
_NO_BASIS = (Mark.UNKNOWN, "unverified")


def build_chain(node: node_pb2.Node) -> list[Link]:
    """Returns every link of a node's chain of custody, including those without evidence."""
    return [
        _build_hardware_link(node),
        _build_identity_link(node),
        _build_firmware_link(node),
        _build_software_link(node),
        _build_sbom_link(node),
        _build_attestation_link(node),
    ]


def _build_hardware_link(node: node_pb2.Node) -> Link:
    registered, reported = node.spec.hardware, node.inventory.hardware
    evidence = [
        ("Reported as", _describe_hardware(reported)),
        ("Registered as", _describe_hardware(registered)),
        ("Origin", registered.manufacturing_origin),
        ("Manufactured", registered.manufacture_date),
        ("Batch", registered.batch_id),
        ("Bill of materials", registered.bom_ref),
        ("QC signature", registered.qc_signature and "registered, but not verified"),
    ]
    if differences := node.supply_chain.hardware_check.differences:
        mark = Mark.FAILED
        summary = "; ".join(
            f"{difference.field} mismatch: {difference.reported}, expected {difference.expected}"
            for difference in differences
        )
    elif any(value for _, value in evidence):
        mark, origin = Mark.REPORTED, registered.manufacturing_origin
        summary = _join(
            _describe_hardware(reported) or _describe_hardware(registered),
            f"made at {origin}" if origin else "origin not registered",
        )
    else:
        mark, summary = Mark.UNKNOWN, "no hardware identity is available"
    return Link("Hardware origin", mark, summary, evidence)


def _describe_hardware(hardware: supply_chain_pb2.HardwareIdentity) -> str:
    model = f"{hardware.manufacturer} {hardware.model}".strip()
    return _join(model, hardware.serial and f"serial {hardware.serial}")


def _build_identity_link(node: node_pb2.Node) -> Link:
    steps = [step for step in node.trust.steps if step.name not in ("boot", "software")]
    # The basis of the keys already reflects whether the TPM is genuine, so other steps count only if they fail.
    findings = [
        (_mark_step(step), step.message)
        for step in steps
        if step.name in ("keys", "certificate") or _mark_step(step) is Mark.FAILED
    ]
    mark, summary = _find_weakest(findings, "no keys or certificate are known")
    if mark is Mark.REPORTED and node.trust.HasField("tpm"):
        summary = "the keys are in a TPM that is not known to be genuine"
    return Link("Node identity", mark, summary, [_describe_step(step) for step in steps])


def _build_firmware_link(node: node_pb2.Node) -> Link:
    firmware = node.supply_chain.firmware
    evidence = [
        ("At delivery", firmware.baseline_version),
        ("Artifact", short_name(firmware.artifact)),
        ("Signature", firmware.signature),
        *(
            ("Certificate", f"{certificate.subject}, issued by {certificate.issuer}")
            for certificate in firmware.signature_chain
        ),
        ("Provenance", firmware.provenance.replace("signed-by-", "signed by ")),
    ]
    if not firmware.version:
        return Link("Firmware", Mark.UNKNOWN, "no firmware version is available", evidence)
    signature = (
        "has a verified signature, but the installed content is not measured"
        if firmware.signature or firmware.provenance
        else "has no verified signature"
    )
    return Link("Firmware", Mark.REPORTED, f"version {firmware.version} {signature}", evidence)


def _build_software_link(node: node_pb2.Node) -> Link:
    damaged = {component.name for component in node.actual_state.components if component.damage}
    rows = {row.name: row for row in build_software_rows(node)}
    findings, evidence = [], []
    for component in node.supply_chain.components:
        row = rows[component.name]
        release = f"{row.name} {row.version}".strip()
        verdict = _join(row.origin, row.reason)
        mark = Mark.FAILED if row.name in damaged else _mark_component(component)
        findings.append((mark, f"{release}: {verdict or mark}"))
        evidence += [
            ("Component", _join(release, row.kind)),
            ("Signature", _join(row.verdict.lower(), verdict)),
            ("Artifact", short_name(component.artifact)),
            ("Digest", _shorten_digest(row.digest)),
            ("On-node check", row.by_node),
        ]
    evidence += [("Source", step.message) for step in node.trust.steps if step.name == "software"]
    mark, summary = _find_weakest(findings, "no installed software is reported")
    return Link("Software signatures", mark, summary, evidence)


def _mark_component(component: supply_chain_pb2.InstalledComponent) -> Mark:
    if component.verdict == supply_chain_pb2.COMPONENT_VERDICT_VERIFIED:
        return Mark.VERIFIED
    # Without an artifact, there was nothing to check the component against.
    if component.verdict == supply_chain_pb2.COMPONENT_VERDICT_UNVERIFIED and component.artifact:
        return Mark.FAILED
    return Mark.REPORTED if component.version else Mark.UNKNOWN


def _build_sbom_link(node: node_pb2.Node) -> Link:
    host_digests = (blob.digest for blob in node.inventory.blobs if blob.name == "sbom")
    digests = {
        "the host": next(host_digests, node.supply_chain.software.sbom_hash),
        **{component.name: component.sbom_hash for component in node.supply_chain.components},
    }
    evidence = [(f"For {name}", _shorten_digest(digest)) for name, digest in digests.items()]
    covered = ", ".join(name for name, digest in digests.items() if digest)
    missing = ", ".join(name for name, digest in digests.items() if not digest)
    if not covered:
        return Link("SBOM", Mark.UNKNOWN, "no SBOM is available", evidence)
    summary = _join(f"covers {covered}", missing and f"but not {missing}")
    return Link("SBOM", Mark.REPORTED, summary, evidence)


def _build_attestation_link(node: node_pb2.Node) -> Link:
    attestation = node.trust.runtime_attestation
    boot_steps = [step for step in node.trust.steps if step.name == "boot"]
    boot_mark, boot_message = _find_weakest(((_mark_step(step), step.message) for step in boot_steps), "")
    result = _join(enum_label(attestation, "integrity_state"), humanize_name(attestation.reason))
    if boot_mark is Mark.FAILED:
        mark, summary = Mark.FAILED, boot_message
    elif attestation.integrity_state == supply_chain_pb2.INTEGRITY_STATE_FAILED:
        mark, summary = Mark.FAILED, humanize_name(attestation.reason) or result
    elif attestation.integrity_state != supply_chain_pb2.INTEGRITY_STATE_VERIFIED:
        mark, summary = Mark.UNKNOWN, result or "the node has never been attested"
    elif boot_mark is Mark.VERIFIED:
        mark, summary = Mark.VERIFIED, "a genuine TPM quoted the expected measurements"
    else:
        mark, summary = Mark.REPORTED, "the measurements match, but no genuine TPM proves the boot"
    evidence = [
        ("Result", result),
        ("Failed registers", ", ".join(attestation.failed_registers)),
        ("Last verified", format_date(attestation.last_verified_time)),
        *map(_describe_step, boot_steps),
    ]
    return Link("Attestation", mark, summary, evidence)


def _find_weakest(findings: Iterable[tuple[Mark, str]], if_empty: str) -> tuple[Mark, str]:
    """Returns the first (mark, explanation) pair that has the weakest mark."""
    ranked = sorted(findings, key=lambda finding: list(Mark).index(finding[0]))
    return ranked[0] if ranked else (Mark.UNKNOWN, if_empty)


def _mark_step(step: supply_chain_pb2.TrustStep) -> Mark:
    return _BASES.get(step.basis, _NO_BASIS)[0]


def _describe_step(step: supply_chain_pb2.TrustStep) -> tuple[str, str]:
    _, basis = _BASES.get(step.basis, _NO_BASIS)
    return step.name.capitalize(), f"{basis}: {step.message}"


def _shorten_digest(digest: str) -> str:
    return digest.removeprefix("sha256:")[:DIGEST_DIGITS]


def _join(*parts: str) -> str:
    return ", ".join(filter(None, parts))
