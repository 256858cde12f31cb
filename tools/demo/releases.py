"""Builds and signs the demo's software and firmware, as a build system and a manufacturer would."""

import hashlib
import io
import json
import tarfile
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.envelopes import CYCLONEDX_TYPE, PAYLOAD_TYPE, STATEMENT_TYPES
from souverix.trust.evidence.release_statements import RELEASE_TYPE, sign_envelope
from souverix.v1 import artifact_pb2, supply_chain_pb2
from tools.demo.appliances import FIRMWARE_VERSION, MODEL

#: The redundant pair's software.
COMPONENT = "sbc"
GOOD_VERSION, BAD_VERSION = "4.1.0", "4.2.0"
FAILURE = "the SIP listener cannot bind port 5060"

#: A release consists of its health check. With `final=yes`, the node rolls back without waiting for a recovery.
_HEALTH_CHECKS = {GOOD_VERSION: "exit 0\n", BAD_VERSION: f"echo final=yes\necho {FAILURE}\nexit 1\n"}
CHECK_COMMAND = "test ! -e current || sh current/check"

_PROVENANCE_TYPE = "https://slsa.dev/provenance/v1"
_PROVENANCE = {
    "buildDefinition": {"buildType": "https://build.example/make", "externalParameters": {}},
    "runDetails": {"builder": {"id": "https://build.example"}},
}
_ROOT_CA = "CN=Example Systems Root CA"


class Signers:
    """A build system and a manufacturer, whose private keys exist only in memory."""

    def __init__(self) -> None:
        self._build_key, self._root_key, self._firmware_key = (
            ec.generate_private_key(ec.SECP256R1()) for _ in range(3)
        )
        self._root = self._certify(_ROOT_CA, self._root_key)

    def supply_policy(self) -> artifact_pb2.SupplyPolicySpec:
        """Returns a policy that trusts both signers."""
        build_key = self._build_key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
        build_system = artifact_pb2.TrustedSigner(
            name="build-system",
            public_key_pem=build_key.decode(),
            uses=["SIGNER_USE_PAYLOAD", "SIGNER_USE_SBOM", "SIGNER_USE_PROVENANCE"],
            slsa_build_level=2,
        )
        manufacturer = artifact_pb2.TrustedSigner(
            name="example-systems",
            root_certificate_pem=self._root.public_bytes(Encoding.PEM).decode(),
            uses=["SIGNER_USE_PAYLOAD"],
            components=[MODEL],
        )
        return artifact_pb2.SupplyPolicySpec(signers=[build_system, manufacturer])

    def build_firmware(self) -> artifact_pb2.ArtifactSpec:
        """Returns the appliances' firmware, with its provenance and the manufacturer's signature."""
        image = b"sample firmware"
        signer = self._certify("CN=Example Systems Firmware Signing", self._firmware_key)
        release = {"component": MODEL, "version": FIRMWARE_VERSION, "counter": 1}
        return artifact_pb2.ArtifactSpec(
            kind=supply_chain_pb2.ARTIFACT_KIND_FIRMWARE,
            component=MODEL,
            version=FIRMWARE_VERSION,
            digest=sha256_digest(image),
            envelopes=[
                {"document": self._attest(image, RELEASE_TYPE, release)},
                {"document": self._attest(image, _PROVENANCE_TYPE, _PROVENANCE)},
            ],
            payload_signature={
                "signature": self._firmware_key.sign(image, ec.ECDSA(hashes.SHA256())),
                "certificates": [certificate.public_bytes(Encoding.DER) for certificate in (signer, self._root)],
            },
        )

    def build_release(self, version: str, directory: Path) -> list[str]:
        """Writes a release of `COMPONENT` to a new directory, and returns the file options for `create artifact`."""
        payload = _build_archive("check", _HEALTH_CHECKS[version].encode())
        counter = int(version.replace(".", ""))
        release = {"component": COMPONENT, "version": version, "counter": counter}
        library = {"name": "sample-sip", "version": "1.8.0", "purl": "pkg:pypi/sample-sip@1.8.0"}
        sbom = {
            "bomFormat": "CycloneDX",
            "specVersion": "1.5",
            "metadata": {"component": {"type": "application", "name": COMPONENT, "version": version}},
            "components": [{"type": "library", **library}],
        }
        files = (
            ("--payload", "payload.tar", payload),
            ("--sbom", "sbom.json", json.dumps(sbom).encode()),
            ("--envelope", "release.dsse", self._attest(payload, RELEASE_TYPE, release)),
            ("--envelope", "sbom.dsse", self._attest(payload, CYCLONEDX_TYPE, sbom)),
            ("--envelope", "provenance.dsse", self._attest(payload, _PROVENANCE_TYPE, _PROVENANCE)),
        )
        directory.mkdir(parents=True)
        for _, name, content in files:
            (directory / name).write_bytes(content)
        return [f"{option}={directory / name}" for option, name, _ in files]

    def _attest(self, payload: bytes, predicate_type: str, predicate: dict[str, Any]) -> bytes:
        """Returns the build system's signed in-toto statement about a payload."""
        statement = {
            "_type": STATEMENT_TYPES[0],
            "subject": [{"digest": {"sha256": hashlib.sha256(payload).hexdigest()}}],
            "predicateType": predicate_type,
            "predicate": predicate,
        }
        return sign_envelope(PAYLOAD_TYPE, json.dumps(statement).encode(), self._build_key)

    def _certify(self, subject: str, key: ec.EllipticCurvePrivateKey) -> x509.Certificate:
        """Issues a certificate from the manufacturer's root CA."""
        is_ca, now = subject == _ROOT_CA, datetime.now(UTC)
        usage = x509.KeyUsage(
            digital_signature=not is_ca,
            key_cert_sign=is_ca,
            crl_sign=is_ca,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            encipher_only=False,
            decipher_only=False,
        )
        return (
            x509.CertificateBuilder()
            .subject_name(x509.Name.from_rfc4514_string(subject))
            .issuer_name(x509.Name.from_rfc4514_string(_ROOT_CA))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(days=1))
            .not_valid_after(now + timedelta(days=365))
            .add_extension(x509.BasicConstraints(is_ca, None), critical=True)
            .add_extension(usage, critical=True)
            .sign(self._root_key, hashes.SHA256())
        )


def _build_archive(name: str, content: bytes) -> bytes:
    member, output = tarfile.TarInfo(name), io.BytesIO()
    member.size = len(content)
    with tarfile.open(fileobj=output, mode="w") as archive:
        archive.addfile(member, io.BytesIO(content))
    return output.getvalue()
