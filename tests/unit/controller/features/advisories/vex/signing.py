"""Signed VEX documents and exemptions for tests."""

import json
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from controller.scheduling.steady_clock import wall_clock_ms
from souverix.v1 import artifact_pb2, vex_pb2
from tests.unit.controller.features.supply.signers import encode_public_key

CVE = "CVE-2099-0011"
DIGEST, OTHER_DIGEST = "sha256:" + "1a" * 32, "sha256:" + "2b" * 32
LOGGER = "pkg:maven/org.example.logging/logger-core"
VENDOR, STRANGER = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))


def signed_vex(content: bytes, key: ec.EllipticCurvePrivateKey = VENDOR) -> vex_pb2.VexDocumentSpec:
    return vex_pb2.VexDocumentSpec(content=content, signature=key.sign(content, ec.ECDSA(hashes.SHA256())))


def vendor_signer(**fields: Any) -> artifact_pb2.TrustedSigner:
    if "root_certificate_pem" not in fields:
        fields["public_key_pem"] = encode_public_key(VENDOR.public_key())
    fields.setdefault("uses", ["SIGNER_USE_VEX"])
    return artifact_pb2.TrustedSigner(name="vendor", **fields)


def openvex(*products: Any, **fields: Any) -> bytes:
    """Returns a document with one statement."""
    statement = {"vulnerability": CVE, "products": products, "status": "not_affected", **fields}
    head = {"@context": "https://openvex.dev/ns/v0.2.0", "timestamp": "2020-01-01T00:00:00Z"}
    return json.dumps({**head, "statements": [statement]}).encode()


def gateway_artifact(**fields: Any) -> artifact_pb2.ArtifactSpec:
    fields = {"component": "gateway", "version": "1", "digest": DIGEST, **fields}
    return artifact_pb2.ArtifactSpec(kind="ARTIFACT_KIND_CONTAINER_IMAGE", **fields)


def exemption_spec(duration_s: int = 86_400, **fields: Any) -> vex_pb2.ExemptionSpec:
    fields = {"vulnerability": CVE, "reason": "lookups are off", **fields}
    return vex_pb2.ExemptionSpec(expire_time={"seconds": wall_clock_ms() // 1000 + duration_s}, **fields)
