"""Signed releases of "web". Version N has version N of the package "lib"."""

from typing import Any

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from controller.fleet.state_view import timestamp
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ACTUAL_STATE
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, node_pb2, vex_pb2
from tests.support.builders.advisories import osv_affected, osv_record
from tests.support.builders.feeds import build_zip, import_feed
from tests.unit.controller.features.supply.sboms.sbom_steps import (
    complete_sbom,
    declare_release,
    upload_sbom,
    web_state,
)
from tests.unit.controller.harness import Controller

_KEY = ec.generate_private_key(ec.SECP256R1())
_PEM = serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
FACTORY = artifact_pb2.TrustedSigner(
    name="factory",
    public_key_pem=_KEY.public_key().public_bytes(*_PEM).decode(),
    uses=[artifact_pb2.SIGNER_USE_PAYLOAD],
)


def lib_advisory(number: int, events: str, severity: str = "HIGH") -> bytes:
    entry = osv_affected("PyPI", "lib", events)
    return osv_record(f"CVE-2026-{number}", entry, database_specific={"severity": severity})


async def import_advisories(root: Controller, *records: bytes) -> None:
    await import_feed(root.stub, build_zip(records))


def sbom_of(version: str) -> bytes:
    return complete_sbom(f"pkg:pypi/lib@{version}")


def signed_payload_fields(content: bytes) -> dict[str, Any]:
    signature = _KEY.sign(content, ec.ECDSA(hashes.SHA256()))
    return {"digest": sha256_digest(content), "payload_signature": {"signature": signature}}


async def declare_releases(root: Controller, *versions: str, **spec: Any) -> None:
    for version in versions:
        usual = signed_payload_fields(version.encode())
        if "sbom" not in spec:
            usual["sbom"] = await upload_sbom(root, sbom_of(version))
        await declare_release(root, "global", version, **usual | spec)


async def report_running_version(
    root: Controller, node: str, version: str, domain: str = "global", **fields: Any
) -> None:
    if not any(subject == f"nodes/{node}" for subject in root.state.iter_subjects(domain, "nodes")):
        await root.stub.CreateNode(node_pb2.CreateNodeRequest(domain=domain, node_id=node))
    report = node_pb2.ActualState(
        components=[web_state(version, is_application=True, health="RUNTIME_HEALTH_OK", **fields)],
        runtime={"health": "RUNTIME_HEALTH_OK"},
        report_time=timestamp(wall_clock_ms()),
    )
    await root.submit(lambda p: p.write(domain, f"nodes/{node}", ACTUAL_STATE, report, principal=f"node:{node}"))


async def create_exemption(root: Controller, number: int, domain: str = "global", purl: str = "") -> Any:
    end = timestamp(wall_clock_ms() + 86_400_000)
    spec = vex_pb2.ExemptionSpec(
        vulnerability=f"CVE-2026-{number}", reason="unused", expire_time=end, purl=purl or None
    )
    return await root.stub.CreateExemption(
        vex_pb2.CreateExemptionRequest(domain=domain, exemption_id=f"e{number}", spec=spec)
    )


async def set_severity_limit(root: Controller, word: str, domain: str = "global", **fields: bool) -> None:
    spec = {"severity_limit": f"VULNERABILITY_SEVERITY_{word}", **fields}
    policy = {"name": f"domains/{domain}/supply-policy", "spec": spec}
    await root.stub.UpdateSupplyPolicy(artifact_pb2.UpdateSupplyPolicyRequest(policy=policy))


def web_target(version: str) -> Any:
    return {"components": {"web": {"target_version": version}}}
