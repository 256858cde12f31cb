"""Signers for a test supply chain, with generated keys and certificates. Envelopes use real signing libraries."""

import datetime
import hashlib
import json
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
from cryptography.x509.oid import NameOID
from securesystemslib.dsse import Envelope
from securesystemslib.signer._crypto_signer import CryptoSigner

from souverix.v1 import artifact_pb2, supply_chain_pb2

NOW_MS = 1_700_000_000_000
DAY_MS = 86_400_000
PAYLOAD = b"souverix-rempart 1.4.7"
DIGEST = hashlib.sha256(PAYLOAD).hexdigest()
PROVENANCE = "https://slsa.dev/provenance/v1"
BUILDER = "https://build.example/v1"


def encode_public_key(key: Any) -> str:
    """Returns a public key in policy format."""
    pem: bytes = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return pem.decode()


def public_key(signer: CryptoSigner) -> Any:
    """The public key of an ecosystem signer."""
    return load_pem_private_key(signer.private_bytes, None).public_key()


def public_pem(signer: CryptoSigner) -> str:
    """Returns an ecosystem signer's public key in policy format."""
    return encode_public_key(public_key(signer))


def in_toto_statement(predicate_type: str, predicate: dict[str, Any], *subjects: str) -> bytes:
    """An in-toto statement about SHA-256 digests."""
    return json.dumps(
        {
            "_type": "https://in-toto.io/Statement/v1",
            "subject": [{"name": "s", "digest": {"sha256": subject}} for subject in subjects],
            "predicateType": predicate_type,
            "predicate": predicate,
        }
    ).encode()


def slsa_provenance(*subjects: str, builder: str = BUILDER) -> bytes:
    """Returns SLSA provenance v1, as a builder makes it."""
    predicate = {
        "buildDefinition": {"buildType": "https://build.example/type", "externalParameters": {}},
        "runDetails": {"builder": {"id": builder}},
    }
    return in_toto_statement(PROVENANCE, predicate, *(subjects or (DIGEST,)))


def signed_envelope(signer: CryptoSigner, payload: bytes) -> artifact_pb2.SignedEnvelope:
    """Returns a signed envelope, made with `securesystemslib`."""
    envelope = Envelope(payload, "application/vnd.in-toto+json", {})
    envelope.sign(signer)
    return artifact_pb2.SignedEnvelope(document=json.dumps(envelope.to_dict()).encode())


def sigstore_bundle(envelope: artifact_pb2.SignedEnvelope, **material: Any) -> artifact_pb2.SignedEnvelope:
    """An envelope in a Sigstore bundle, as cosign and model-signing write it."""
    bundle = {
        "mediaType": "application/vnd.dev.sigstore.bundle.v0.3+json",
        "verificationMaterial": {"tlogEntries": [], **(material or {"publicKey": {"hint": "h"}})},
        "dsseEnvelope": json.loads(envelope.document),
    }
    return artifact_pb2.SignedEnvelope(document=json.dumps(bundle).encode())


def image_spec(*envelopes: artifact_pb2.SignedEnvelope, **fields: Any) -> artifact_pb2.ArtifactSpec:
    """A container image with envelopes."""
    return artifact_pb2.ArtifactSpec(
        kind=supply_chain_pb2.ARTIFACT_KIND_CONTAINER_IMAGE,
        component="souverix-rempart",
        version="1.4.7",
        digest=f"sha256:{DIGEST}",
        envelopes=envelopes,
        **fields,
    )


def trusted_signer(
    signer: CryptoSigner, *uses: Any, name: str = "build-system", **fields: Any
) -> artifact_pb2.TrustedSigner:
    """Returns a policy entry for a signer's key."""
    return artifact_pb2.TrustedSigner(name=name, public_key_pem=public_pem(signer), uses=uses, **fields)


class FactoryCa:
    """A manufacturer's CA."""

    def __init__(
        self,
        name: str = "factory-ca",
        above: FactoryCa | None = None,
        path_length: int | None = 1,
        now_ms: int = NOW_MS,
    ) -> None:
        self.now_ms = now_ms
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.certificate = _certificate(
            name, self.key.public_key(), above or self, name, ca=True, path_length=path_length
        )

    def issue(self, name: str, key: Any, *, until_ms: int = NOW_MS + 30 * DAY_MS) -> x509.Certificate:
        """A certificate for a signer."""
        issuer = self.certificate.subject.rfc4514_string().removeprefix("CN=")
        return _certificate(name, key, self, issuer, ca=False, until_ms=until_ms)

    @property
    def pem(self) -> str:
        return self.certificate.public_bytes(Encoding.PEM).decode()


def der_chain(*certificates: x509.Certificate) -> list[bytes]:
    """Returns a certificate chain in DER, as evidence contains it."""
    return [certificate.public_bytes(Encoding.DER) for certificate in certificates]


def _certificate(
    subject: str,
    key: Any,
    authority: FactoryCa,
    own: str,
    *,
    ca: bool,
    path_length: int | None = None,
    until_ms: int = 0,
) -> x509.Certificate:
    certificate = getattr(authority, "certificate", None)
    issuer = certificate.subject if certificate is not None else _name(own)
    usage = x509.KeyUsage(not ca, False, False, False, False, ca, ca, False, False)
    return (
        x509.CertificateBuilder()
        .subject_name(_name(subject))
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_time(authority.now_ms - 30 * DAY_MS))
        .not_valid_after(_time(until_ms or authority.now_ms + 365 * DAY_MS))
        .add_extension(x509.BasicConstraints(ca, path_length if ca else None), critical=True)
        .add_extension(usage, critical=True)
        .sign(authority.key, hashes.SHA256())
    )


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _time(ms: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(ms / 1000, datetime.UTC)
