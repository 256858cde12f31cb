"""Hostile documents and certificates, passed to the controller's parsers. `attack` adds the random mutations."""

import base64
import binascii
import hashlib
import json
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import SECP384R1, generate_private_key
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from securesystemslib.dsse import Envelope
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.features.supply.sboms.sbom import read_sbom
from controller.features.supply.verdict import verify_artifact
from controller.fleet.supply.trust import SupplyTrust, read_signer
from controller.fleet.supply.verification import Verification
from souverix.trust.ca import IssuingCa, new_csr, new_root, verify_csr
from souverix.trust.certificates import parse_der, parse_pem, to_der, to_pem, verify_chain
from souverix.trust.documents import sha256_digest
from souverix.trust.errors import CertificateRejected
from souverix.trust.evidence.documents import BadDocument
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.v1 import artifact_pb2, observation_pb2, supply_chain_pb2
from tests.hostile.in_process import InProcess, target_factory

NOW = datetime(2026, 1, 1, tzinfo=UTC)
NOW_MS = int(NOW.timestamp() * 1000)

#: When the CAs were created: early enough for certificates that have expired since.
FOUNDED = NOW - timedelta(days=100)

PAYLOAD_DIGEST = hashlib.sha256(b"souverix-rempart 1.4.7").hexdigest()

#: A nesting depth that overflows any recursive parser.
DEEP = 100_000


class _Evidence(InProcess):
    """An artifact whose verdict depends on the document under attack."""

    def __init__(self) -> None:
        self._signer = CryptoSigner.generate_ed25519()
        uses = [artifact_pb2.SIGNER_USE_PROVENANCE, artifact_pb2.SIGNER_USE_SBOM]
        key = self._signer._private_key.public_key()
        entry = artifact_pb2.TrustedSigner(
            name="build-system",
            public_key_pem=key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode(),
            uses=uses,
        )
        demands = frozenset({artifact_pb2.REQUIREMENT_SIGNATURE, artifact_pb2.REQUIREMENT_SBOM})
        self._trust = SupplyTrust("zone", (read_signer(entry),), demands, 0, "sha256:trust")
        self._sbom = _document(_components(4))
        self._envelopes = [
            self._build_envelope("https://slsa.dev/provenance/v1", _PROVENANCE),
            self._build_envelope("https://cyclonedx.org/bom", json.loads(self._sbom)),
        ]

    def _build_envelope(self, kind: str, predicate: Any, signer: CryptoSigner | None = None) -> bytes:
        statement = {
            "_type": "https://in-toto.io/Statement/v1",
            "subject": [{"name": "image", "digest": {"sha256": PAYLOAD_DIGEST}}],
            "predicateType": kind,
            "predicate": predicate,
        }
        envelope = Envelope(json.dumps(statement).encode(), "application/vnd.in-toto+json", {})
        envelope.sign(signer or self._signer)
        return json.dumps(envelope.to_dict()).encode()

    def _verify_evidence(self, envelopes: Sequence[bytes], sbom: bytes) -> Verification:
        digest = sha256_digest(self._sbom)
        spec = artifact_pb2.ArtifactSpec(
            kind=supply_chain_pb2.ARTIFACT_KIND_CONTAINER_IMAGE,
            component="souverix-rempart",
            version="1.4.7",
            digest=f"sha256:{PAYLOAD_DIGEST}",
            envelopes=[artifact_pb2.SignedEnvelope(document=envelope) for envelope in envelopes],
            sbom=observation_pb2.BlobRef(digest=digest, size_bytes=len(self._sbom)),
        )
        return verify_artifact(spec, self._trust, {digest: sbom}, NOW_MS)

    def _outcome(self, found: Verification) -> str:
        if found.state == artifact_pb2.VERIFICATION_STATE_VERIFIED:
            return "ACCEPTED"
        bad = [f.reason for f in found.findings if not f.valid and f.evidence != "policy"]
        return bad[0] if bad else artifact_pb2.VerificationState.Name(found.state)


_PROVENANCE = {
    "buildDefinition": {"buildType": "https://build.example/type", "externalParameters": {}},
    "runDetails": {"builder": {"id": "https://build.example/v1"}},
}


class _Envelopes(_Evidence):
    """Hostile replacements for the DSSE envelope that holds the provenance."""

    def __init__(self) -> None:
        super().__init__()
        self.originals = [self._envelopes[0]]

    def crafted(self) -> Iterator[bytes]:
        stranger = CryptoSigner.generate_ed25519()
        yield self._build_envelope("https://slsa.dev/provenance/v1", _PROVENANCE, stranger)
        genuine = json.loads(self.originals[0])
        other = json.loads(self._envelopes[1])
        yield json.dumps({**genuine, "payload": other["payload"]}).encode()
        yield json.dumps({**genuine, "payloadType": "application/json"}).encode()
        yield json.dumps({**genuine, "signatures": []}).encode()
        yield json.dumps({**genuine, "signatures": genuine["signatures"] * 1000}).encode()
        yield json.dumps({**genuine, "signatures": [{"sig": ""}]}).encode()
        yield b"[" * DEEP
        yield b'{"payload":' * DEEP
        yield b'"' + b"a" * 10_000_000 + b'"'
        yield b""

    def is_same(self, data: bytes, original: bytes) -> bool:
        return _normalize_envelope(data) == _normalize_envelope(original)

    def take(self, data: bytes) -> str:
        return self._outcome(self._verify_evidence([data, self._envelopes[1]], self._sbom))

    def is_genuine(self, original: bytes) -> bool:
        return self.take(original) == "ACCEPTED"


def _normalize_envelope(envelope: bytes) -> object:
    """Returns an envelope's content and signers in a normalized form."""
    try:
        document = json.loads(envelope)
        return (
            document["payloadType"],
            _decode_base64(document["payload"]),
            {_decode_base64(signature["sig"]) for signature in document["signatures"]},
        )
    except ValueError, KeyError, TypeError, RecursionError, binascii.Error:
        return envelope


def _decode_base64(text: str) -> bytes:
    return base64.b64decode(text)


class _Sboms(_Evidence):
    """Hostile replacements for the artifact's CycloneDX SBOM."""

    def __init__(self) -> None:
        super().__init__()
        self.originals = [self._sbom]

    def crafted(self) -> Iterator[bytes]:
        yield _document(_components(5))
        yield _document([])
        yield _document(_components(1) * 2)
        yield _document([_nested(200)])
        yield self._sbom.replace(b'"1.6"', b'"1.99"')
        yield self._sbom.replace(b"CycloneDX", b"SPDX")
        yield b"[" * DEEP
        yield b'{"components":[' * DEEP
        yield b"\x00" * 1_000_000
        yield b""

    def is_same(self, data: bytes, original: bytes) -> bool:
        return data == original

    def take(self, data: bytes) -> str:
        """A valid document is rejected because of its digest, an invalid one for its own reason."""
        outcome = self._outcome(self._verify_evidence(self._envelopes, data))
        try:
            read_sbom(data)
        except BadDocument as error:
            return outcome if outcome == "ACCEPTED" else error.reason
        return outcome

    def is_genuine(self, original: bytes) -> bool:
        return self.take(original) == "ACCEPTED"


def _document(components: Sequence[Any]) -> bytes:
    return json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.6", "components": components}).encode()


def _components(count: int) -> list[dict[str, Any]]:
    return [
        {"type": "library", "name": f"c{n}", "version": "1", "purl": f"pkg:deb/debian/c{n}@1"} for n in range(count)
    ]


def _nested(levels: int) -> dict[str, Any]:
    component: dict[str, Any] = {"type": "library", "name": "deep"}
    for _ in range(levels):
        component = {"type": "library", "name": "deep", "components": [component]}
    return component


class _Issued(InProcess):
    """A fleet's CAs and a zone controller's certificate."""

    def __init__(self) -> None:
        self._root = _create_root_ca()
        self._zone = _create_child_ca(self._root, "edge-zone-a1")
        self._key = new_tls_key()

    def _leaf(self, authority: IssuingCa, at: datetime = NOW, lifetime: timedelta | None = None) -> x509.Certificate:
        name = f"{authority.identity.domain}-control"
        return authority.issue(self._key.public_key(), Kind.CONTROLLER, name, at, lifetime=lifetime)

    def _chain(self, authority: IssuingCa) -> bytes:
        return to_pem([self._leaf(authority), *authority.intermediates])

    def _verified(self, certificates: Sequence[x509.Certificate]) -> str:
        verify_chain(certificates, [self._root.certificate], NOW)
        return "ACCEPTED"


class _Certificates(_Issued):
    """The zone's certificate in DER, as in a handshake."""

    def __init__(self) -> None:
        super().__init__()
        self.originals = [to_der(self._leaf(self._zone))]

    def crafted(self) -> Iterator[bytes]:
        yield to_der(self._leaf(self._zone, NOW - timedelta(days=90), timedelta(days=30)))
        yield to_der(self._leaf(self._zone, NOW + timedelta(days=30)))
        yield to_der(self._leaf(_create_child_ca(_create_root_ca(), "edge-zone-a1")))
        yield to_der(self._leaf(_create_child_ca(self._root, "edge-zone-a2")))
        yield to_der(self._leaf(self._root))
        yield to_der(self._zone.certificate)
        yield to_der(self._root.certificate)
        yield self.originals[0] * 2
        yield b"\x30\x80" * DEEP
        yield b""

    def is_same(self, data: bytes, original: bytes) -> bool:
        return data == original

    def take(self, data: bytes) -> str:
        try:
            return self._verified([parse_der(data), *self._zone.intermediates])
        except CertificateRejected as error:
            return error.reason.value

    def is_genuine(self, original: bytes) -> bool:
        return self.take(original) == "ACCEPTED"


class _Chains(_Issued):
    """The zone's certificate chain in PEM, as in files."""

    def __init__(self) -> None:
        super().__init__()
        self.originals = [self._chain(self._zone)]

    def crafted(self) -> Iterator[bytes]:
        yield self._chain(_create_child_ca(_create_root_ca(), "edge-zone-a1"))
        yield self._chain(_create_root_ca())
        genuine = parse_pem(self.originals[0])
        yield to_pem(genuine[:1])
        yield to_pem(genuine[1:])
        yield to_pem(genuine * 20)
        yield to_pem([genuine[0], genuine[0]])
        yield b"-----BEGIN CERTIFICATE-----\n" * 10_000
        yield b""

    def is_same(self, data: bytes, original: bytes) -> bool:
        return _ders(data) == _ders(original)

    def take(self, data: bytes) -> str:
        try:
            return self._verified(parse_pem(data))
        except CertificateRejected as error:
            return error.reason.value

    def is_genuine(self, original: bytes) -> bool:
        return self.take(original) == "ACCEPTED"


def _create_root_ca() -> IssuingCa:
    return new_root(new_tls_key(), "fleet.example", "global", FOUNDED)


def _create_child_ca(authority: IssuingCa, domain: str) -> IssuingCa:
    key = new_tls_key()
    certificate = authority.issue_ca(key.public_key(), domain, FOUNDED)
    return IssuingCa(key, (certificate, *authority.certificates))


def _ders(pem: bytes) -> object:
    """Returns the certificates in DER, without the text around them."""
    blocks = pem.split(b"-----BEGIN CERTIFICATE-----")[1:]
    try:
        ders = [base64.b64decode(block.partition(b"-----END CERTIFICATE-----")[0]) for block in blocks]
    except binascii.Error:
        return pem
    return ders or pem


class _Requests(InProcess):
    """Certificate requests. The result is the key that would get a certificate."""

    def __init__(self) -> None:
        self._key = new_tls_key()
        self.originals = [new_csr(self._key)]

    def crafted(self) -> Iterator[bytes]:
        yield new_csr(generate_private_key(SECP384R1()))
        stranger = new_tls_key().public_key()
        encoded = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        own = self._key.public_key().public_bytes(*encoded)
        yield self.originals[0].replace(own, stranger.public_bytes(*encoded))
        yield self.originals[0] * 2
        yield b"-----BEGIN CERTIFICATE REQUEST-----\n" * 10_000
        yield b"\x30\x80" * DEEP
        yield b""

    def is_same(self, data: bytes, original: bytes) -> bool:
        return data == original

    def take(self, data: bytes) -> str:
        try:
            verify_csr(data)
        except CertificateRejected as error:
            return error.reason.value
        return "ACCEPTED"

    def is_genuine(self, original: bytes) -> bool:
        return verify_csr(original) == self._key.public_key()


envelopes, sboms, certificates, chains, requests = map(
    target_factory, (_Envelopes, _Sboms, _Certificates, _Chains, _Requests)
)
