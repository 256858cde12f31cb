"""A link in the chain of custody is never marked stronger than its evidence."""

from typing import Any

import pytest

from souverix.console.pages.custody import build_chain
from souverix.v1 import node_pb2


def read_marks(**fields: Any) -> dict[str, str]:
    return {link.name: link.mark for link in build_chain(node_pb2.Node(**fields))}


def test_every_link_is_unknown_without_evidence() -> None:
    assert set(read_marks().values()) == {"unknown"}


@pytest.mark.parametrize(
    ("state", "boot", "mark"),
    [
        ("VERIFIED", "HARDWARE", "verified"),
        ("VERIFIED", "SOFTWARE", "reported"),
        ("VERIFIED", "NONE", "reported"),
        ("VERIFIED", "FAILED", "failed"),
        ("FAILED", "HARDWARE", "failed"),
        ("EXPIRED", "HARDWARE", "unknown"),
    ],
)
def test_attestation_needs_a_current_quote_from_a_genuine_tpm(state: str, boot: str, mark: str) -> None:
    trust = {
        "runtime_attestation": {"integrity_state": f"INTEGRITY_STATE_{state}"},
        "steps": [{"name": "boot", "basis": f"TRUST_BASIS_{boot}"}],
    }
    assert read_marks(trust=trust)["Attestation"] == mark


@pytest.mark.parametrize(("origin", "mark"), [("DECLARED", "verified"), ("FAILED", "failed")])
def test_identity_fails_if_any_step_fails(origin: str, mark: str) -> None:
    bases = {"origin": origin, "keys": "HARDWARE", "certificate": "HARDWARE"}
    steps = [{"name": name, "basis": f"TRUST_BASIS_{basis}"} for name, basis in bases.items()]
    assert read_marks(trust={"steps": steps})["Node identity"] == mark


@pytest.mark.parametrize(
    ("verdict", "artifact", "mark"),
    [
        ("VERIFIED", "sip-2", "verified"),
        ("UNKNOWN", "sip-2", "reported"),
        ("UNVERIFIED", "", "reported"),
        ("UNVERIFIED", "sip-2", "failed"),
    ],
)
def test_software_is_as_weak_as_its_weakest_component(verdict: str, artifact: str, mark: str) -> None:
    components = [
        {"name": "os", "version": "1", "verdict": "COMPONENT_VERDICT_VERIFIED"},
        {"name": "sip", "version": "2", "verdict": f"COMPONENT_VERDICT_{verdict}", "artifact": artifact},
    ]
    assert read_marks(supply_chain={"components": components})["Software signatures"] == mark


def test_signed_firmware_lists_its_certificates_but_is_only_reported() -> None:
    node = node_pb2.Node()
    firmware = node.supply_chain.firmware
    firmware.version, firmware.signature = "2.1", "payload:ab"
    firmware.signature_chain.add(subject="CN=line", issuer="CN=factory")

    [link] = (link for link in build_chain(node) if link.name == "Firmware")

    assert link.mark.value == "reported"
    assert ("Certificate", "CN=line, issued by CN=factory") in link.evidence


def test_swapped_hardware_fails() -> None:
    check = {"differences": [{"field": "serial", "expected": "A", "reported": "B"}]}
    assert read_marks(supply_chain={"hardware_check": check})["Hardware origin"] == "failed"
