"""Populates the part of a twin that describes the provenance of the node's software and firmware."""

from typing import Final

from controller.fleet.supply.certificates import describe_chain
from controller.fleet.supply.hardware import get_effective_hardware
from controller.fleet.supply.installed import (
    CORRUPT_DIGEST,
    InstalledComponent,
    compare_content,
    list_installed_components,
    verify_component,
)
from controller.fleet.supply.platforms import select_sbom
from controller.fleet.supply.policy_evaluator import VERSION_NOT_PROVED, SupplyPolicyEvaluator
from controller.fleet.twin.component_views import find_primary_component
from souverix.v1 import artifact_pb2, node_pb2, supply_chain_pb2

#: Number of hex digits shown from a signature: enough to identify it, but not to reuse it.
SIGNATURE_DIGITS: Final = 32


def fill_artifacts(node: node_pb2.Node, supply_policy: SupplyPolicyEvaluator) -> None:
    """Populates `supply_chain` from the artifacts that match the node's reported software and firmware."""
    _fill_firmware(node, supply_policy)
    for installed in list_installed_components(node.actual_state):
        _fill_component(node, supply_policy, installed)
    software, booted_version = node.supply_chain.software, node.inventory.os.image_version
    if booted_version and not software.HasField("os_image"):
        software.os_image.version = booted_version


def _fill_firmware(node: node_pb2.Node, supply_policy: SupplyPolicyEvaluator) -> None:
    hardware, version = node.spec.hardware, node.inventory.firmware_version
    if not version and not hardware.firmware_baseline:
        return
    firmware = node.supply_chain.firmware
    firmware.version = version
    firmware.baseline_version = hardware.firmware_baseline
    model = get_effective_hardware(node.spec, node.inventory).model
    artifact = supply_policy.firmware(node.domain, version, model) if version else None
    if artifact is None:
        return
    firmware.artifact, spec, verdict = artifact
    if any(finding.valid and finding.evidence == "payload_signature" for finding in verdict.findings):
        firmware.signature = f"payload:{spec.payload_signature.signature.hex()[:SIGNATURE_DIGITS]}"
        firmware.signature_chain.extend(describe_chain(spec.payload_signature.certificates))
    if provenance := _describe_provenance(verdict):
        firmware.provenance, firmware.provenance_ref = provenance, firmware.artifact


def _fill_component(node: node_pb2.Node, supply_policy: SupplyPolicyEvaluator, installed: InstalledComponent) -> None:
    name, version, digest = installed
    component = node.supply_chain.components.add(name=name, version=version)
    component.verdict, component.reason = verify_component(supply_policy, node.domain, installed)
    if digest == CORRUPT_DIGEST:
        damage = (state.damage for state in node.actual_state.components if state.name == name)
        component.reason = f"the installed files are corrupt: {next(damage)}"
    else:
        component.digest = digest
    artifact = supply_policy.artifact(node.domain, version, name, digest)
    if artifact is None:
        return
    coverage, spec, verdict = artifact
    component.artifact, component.kind = coverage.artifact, spec.kind
    content = compare_content(supply_policy, node.domain, installed).content
    if content is None:  # Without a digest match, the artifact's metadata may not apply.
        return
    sbom = select_sbom(spec, content)
    component.sbom_hash = sbom.digest
    if coverage.is_verified:
        component.signer = next(
            (finding.signer for finding in verdict.findings if finding.valid and finding.signer), ""
        )
        component.provenance = _describe_provenance(verdict)
        if artifact_pb2.REQUIREMENT_VERSION not in verdict.fulfilled:
            component.caveat = VERSION_NOT_PROVED
    for entry in node.trust.sbom_lineage:
        if (entry.component, entry.version) == (name, version):
            entry.provenance = component.provenance
    _fill_software(node, component, spec, "spdx" if "spdx" in sbom.media_type else "cyclonedx")


def _fill_software(
    node: node_pb2.Node,
    component: supply_chain_pb2.InstalledComponent,
    spec: artifact_pb2.ArtifactSpec,
    sbom_format: str,
) -> None:
    """Adds a component to `supply_chain.software` if it is the node's main component, first container or OS image."""
    software = node.supply_chain.software
    kind = "payload" if spec.HasField("payload_signature") else "dsse"
    signature = component.signer and f"{kind}:{component.signer}"
    if component.name == find_primary_component(node.spec.component_type, node.actual_state):
        software.artifact, software.signature = component.artifact, signature
        software.attestations.extend(f"{component.artifact}/envelopes/{index}" for index in range(len(spec.envelopes)))
    if spec.kind == supply_chain_pb2.ARTIFACT_KIND_CONTAINER_IMAGE:
        if not software.HasField("container"):
            container = software.container
            container.image, container.digest = spec.payload_uri, spec.digest
            container.signature, container.provenance = signature, component.provenance
            container.sbom_hash = component.sbom_hash
    elif spec.kind == supply_chain_pb2.ARTIFACT_KIND_OS_IMAGE and not software.HasField("os_image"):
        software.os_image.version, software.os_image.provenance = spec.version, component.provenance
        software.os_image.sbom_ref = component.sbom_hash and f"{sbom_format}:{component.sbom_hash}"


def _describe_provenance(verdict: artifact_pb2.ArtifactVerdict) -> str:
    """Returns "signed-by-SIGNER" for a valid provenance attestation, or an empty string. A plain signature does not
    qualify.
    """
    signers = (
        finding.signer
        for finding in verdict.findings
        if finding.valid and artifact_pb2.REQUIREMENT_PROVENANCE in finding.proves
    )
    return next((f"signed-by-{signer}" for signer in signers), "")
