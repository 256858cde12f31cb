"""Tests evidence in the formats that common signing tools produce."""

import base64
import hashlib
import json
from collections.abc import Callable
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from nacl import bindings as sodium
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.features.supply.verdict import verify_artifact
from controller.fleet.supply.trust import BASE_REQUIREMENTS, SupplyTrust, read_signer
from controller.fleet.supply.verification import Verification
from souverix.v1 import artifact_pb2, observation_pb2
from tests.unit.controller.features.supply.signers import (
    DIGEST,
    NOW_MS,
    PAYLOAD,
    FactoryCa,
    der_chain,
    encode_public_key,
    image_spec,
    in_toto_statement,
    public_key,
    public_pem,
    signed_envelope,
    sigstore_bundle,
    slsa_provenance,
    trusted_signer,
)

PROVENANCE = artifact_pb2.SIGNER_USE_PROVENANCE
PAYLOAD_USE = artifact_pb2.SIGNER_USE_PAYLOAD
SBOM_USE = artifact_pb2.SIGNER_USE_SBOM

VERIFIED = artifact_pb2.VERIFICATION_STATE_VERIFIED
UNVERIFIABLE = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
FAILED = artifact_pb2.VERIFICATION_STATE_FAILED

MODEL = "https://model_signing/signature/v1.0"
OTHER = hashlib.sha256(b"another payload").hexdigest()
SHA512 = {"sha512": hashlib.sha512(PAYLOAD).hexdigest()}
COMMIT = {"gitCommit": "5f" * 20}


@pytest.fixture
def builder() -> CryptoSigner:
    return CryptoSigner.generate_ecdsa()


def trust_in(*signers: artifact_pb2.TrustedSigner) -> SupplyTrust:
    read = tuple(map(read_signer, signers))
    return SupplyTrust("zone", read, BASE_REQUIREMENTS, 0, "sha256:t")


def reasons(judgement: Verification) -> list[str]:
    return [finding.reason for finding in judgement.findings]


def about(*digests: dict[str, str]) -> bytes:
    """A builder's provenance about subjects that are named by these digests."""
    provenance = json.loads(slsa_provenance())
    provenance["subject"] = [{"name": "s", "digest": digest} for digest in digests]
    return json.dumps(provenance).encode()


# Statement subjects.


@pytest.mark.parametrize(
    "digests", [[SHA512], [COMMIT], [SHA512, COMMIT], [{"sha256": OTHER}, SHA512], [{"sha256": "n/a"}]], ids=str
)
def test_statement_without_a_sha256_is_inconclusive(builder: CryptoSigner, digests: list[dict[str, str]]) -> None:
    believed = trust_in(trusted_signer(builder, PROVENANCE))
    vague = signed_envelope(builder, about(*digests))

    alone = verify_artifact(image_spec(vague), believed, None, NOW_MS)
    beside = verify_artifact(image_spec(signed_envelope(builder, slsa_provenance()), vague), believed, None, NOW_MS)

    assert (alone.state, reasons(alone)[0]) == (UNVERIFIABLE, "SUBJECT_NOT_COMPARABLE")
    assert (beside.state, reasons(beside)) == (VERIFIED, ["VALID", "SUBJECT_NOT_COMPARABLE"])


def test_statement_about_another_sha256_still_fails_verification(builder: CryptoSigner) -> None:
    other = signed_envelope(builder, about({"sha256": OTHER, **SHA512}))
    artifact = image_spec(signed_envelope(builder, slsa_provenance()), other)
    found = verify_artifact(artifact, trust_in(trusted_signer(builder, PROVENANCE)), None, NOW_MS)
    assert (found.state, reasons(found)) == (FAILED, ["VALID", "SUBJECT_MISMATCH"])


@pytest.mark.parametrize(
    ("reference", "state", "reason"),
    [
        ({"digest": SHA512}, VERIFIED, "SBOM_NOT_COMPARABLE"),
        ({"digest": {"sha256": OTHER}, "mediaType": "application/spdx+json"}, VERIFIED, "SBOM_NOT_COMPARABLE"),
        ({"digest": {"sha256": OTHER}}, FAILED, "SBOM_MISMATCH"),
    ],
)  # fmt: skip
def test_sbom_reference_fails_verification_only_if_it_points_to_another_sbom(
    builder: CryptoSigner, reference: dict[str, Any], state: int, reason: str
) -> None:
    bom = b'{"bomFormat": "CycloneDX", "specVersion": "1.6"}'
    held = observation_pb2.BlobRef(digest=f"sha256:{hashlib.sha256(bom).hexdigest()}")
    names = "https://in-toto.io/attestation/reference/v0.1"
    refers = signed_envelope(builder, in_toto_statement(names, {"references": [reference]}, DIGEST))
    artifact = image_spec(signed_envelope(builder, slsa_provenance()), refers, sbom=held)
    found = verify_artifact(
        artifact, trust_in(trusted_signer(builder, PROVENANCE, SBOM_USE)), {artifact.sbom.digest: bom}, NOW_MS
    )
    assert (found.state, reasons(found)[-1]) == (state, reason)


# Envelopes and signatures.


def test_envelope_is_extracted_from_a_sigstore_bundle(builder: CryptoSigner) -> None:
    believed = trust_in(trusted_signer(builder, PROVENANCE))
    found = verify_artifact(
        image_spec(sigstore_bundle(signed_envelope(builder, slsa_provenance()))), believed, None, NOW_MS
    )
    assert (found.state, reasons(found)) == (VERIFIED, ["VALID"])
    stranger = sigstore_bundle(signed_envelope(CryptoSigner.generate_ecdsa(), slsa_provenance()))
    assert verify_artifact(image_spec(stranger), believed, None, NOW_MS).state == UNVERIFIABLE


@pytest.mark.parametrize("form", ["certificate", "x509CertificateChain"])
def test_certificates_are_extracted_from_a_sigstore_bundle(builder: CryptoSigner, form: str) -> None:
    root = FactoryCa("factory-ca")
    leaf = root.issue("builder", public_key(builder))
    entry = {"rawBytes": base64.b64encode(der_chain(leaf)[0]).decode()}
    material = {form: entry if form == "certificate" else {"certificates": [entry]}}
    signer = artifact_pb2.TrustedSigner(name="factory-ca", root_certificate_pem=root.pem, uses=[PROVENANCE])
    artifact = image_spec(sigstore_bundle(signed_envelope(builder, slsa_provenance()), **material))
    assert verify_artifact(artifact, trust_in(signer), None, NOW_MS).state == VERIFIED


@pytest.mark.parametrize(
    ("weights", "state", "reason"), [(DIGEST, VERIFIED, "VALID"), ("ab" * 32, UNVERIFIABLE, "SUBJECT_NOT_COMPARABLE")]
)
def test_model_signature_covers_each_model_file(builder: CryptoSigner, weights: str, state: int, reason: str) -> None:
    """The payload may be a single file, or an archive of all files, which the signature does not cover."""
    files = [
        {"name": "config.json", "algorithm": "sha256", "digest": OTHER},
        {"name": "weights.bin", "algorithm": "sha256", "digest": weights},
    ]
    whole = hashlib.sha256(b"".join(bytes.fromhex(file["digest"]) for file in files)).hexdigest()
    signed = signed_envelope(builder, in_toto_statement(MODEL, {"resources": files}, whole))
    believed = trust_in(trusted_signer(builder, PAYLOAD_USE))
    found = verify_artifact(image_spec(sigstore_bundle(signed)), believed, None, NOW_MS)
    assert (found.state, reasons(found)[0]) == (state, reason)
    model = image_spec(sigstore_bundle(signed))
    model.digest = f"sha256:{whole}"
    assert verify_artifact(model, believed, None, NOW_MS).state == VERIFIED


def signed_message(payload: bytes) -> bytes:
    """Returns the bytes that DSSE signs for a statement."""
    kind = b"application/vnd.in-toto+json"
    return b"DSSEv1 %d %b %d %b" % (len(kind), kind, len(payload), payload)


def enveloped_as(payload: bytes, signature: bytes) -> artifact_pb2.SignedEnvelope:
    envelope = {
        "payload": base64.encodebytes(payload).decode(),
        "payloadType": "application/vnd.in-toto+json",
        "signatures": [{"sig": base64.b64encode(signature).decode()}],
    }
    return artifact_pb2.SignedEnvelope(document=json.dumps(envelope).encode())


def sign_prehashed(key: ed25519.Ed25519PrivateKey, message: bytes) -> bytes:
    """An Ed25519ph signature (RFC 8032), as cosign 3 makes it."""
    state = sodium.crypto_sign_ed25519ph_state()
    sodium.crypto_sign_ed25519ph_update(state, message)
    secret = key.private_bytes_raw() + key.public_key().public_bytes_raw()
    signature: bytes = sodium.crypto_sign_ed25519ph_final_create(state, secret)
    return signature


def test_cosign_schemes_are_accepted_with_matching_key_types() -> None:
    plain, curve = ed25519.Ed25519PrivateKey.generate(), ec.generate_private_key(ec.SECP384R1())
    payload = slsa_provenance()
    message = signed_message(payload)
    signing_cases: list[tuple[Any, Callable[[bytes], bytes]]] = [
        (plain, lambda data: sign_prehashed(plain, data)),
        (curve, lambda data: curve.sign(data, ec.ECDSA(hashes.SHA256()))),
    ]
    for key, sign in signing_cases:
        entry = artifact_pb2.TrustedSigner(
            name="b", public_key_pem=encode_public_key(key.public_key()), uses=[PROVENANCE]
        )
        good, changed = (enveloped_as(payload, sign(data)) for data in (message, message + b" "))
        assert verify_artifact(image_spec(good), trust_in(entry), None, NOW_MS).state == VERIFIED
        found = verify_artifact(image_spec(changed), trust_in(entry), None, NOW_MS)
        assert (found.state, reasons(found)[0]) == (UNVERIFIABLE, "SIGNER_UNKNOWN")


def test_payload_signature_can_use_either_rsa_padding() -> None:
    key = rsa.generate_private_key(65537, 2048)
    entry = artifact_pb2.TrustedSigner(
        name="manufacturer", public_key_pem=encode_public_key(key.public_key()), uses=[PAYLOAD_USE]
    )
    pss = padding.PSS(padding.MGF1(hashes.SHA256()), padding.PSS.MAX_LENGTH)
    for scheme in (padding.PKCS1v15(), pss):
        for data, state in ((PAYLOAD, VERIFIED), (b"another payload", UNVERIFIABLE)):
            signature = key.sign(data, scheme, hashes.SHA256())
            artifact = image_spec(payload_signature=artifact_pb2.PayloadSignature(signature=signature))
            assert verify_artifact(artifact, trust_in(entry), None, NOW_MS).state == state


# Trusted signers.


def test_untrusted_certificates_do_not_invalidate_a_trusted_key(builder: CryptoSigner) -> None:
    """They may belong to another PKI. A root CA that the policy trusts for other signers has no effect."""
    signed = signed_envelope(builder, slsa_provenance())
    signed.certificates.extend(der_chain(FactoryCa("own-ca").issue("builder", public_key(builder))))
    factory = artifact_pb2.TrustedSigner(
        name="factory-ca", root_certificate_pem=FactoryCa("factory-ca").pem, uses=[PAYLOAD_USE]
    )
    found = verify_artifact(image_spec(signed), trust_in(trusted_signer(builder, PROVENANCE), factory), None, NOW_MS)
    assert (found.state, found.findings[0].signer) == (VERIFIED, "build-system")


def test_all_roots_and_keys_in_a_pem_file_are_trusted() -> None:
    roots = [FactoryCa("ca-2025"), FactoryCa("ca-2026")]
    keys = [CryptoSigner.generate_ecdsa(), CryptoSigner.generate_ed25519()]
    by_root = artifact_pb2.TrustedSigner(
        name="factory", root_certificate_pem="".join(f"# {root.key}\n{root.pem}" for root in roots), uses=[PROVENANCE]
    )
    by_key = artifact_pb2.TrustedSigner(
        name="factory", public_key_pem="\n".join(map(public_pem, keys)), uses=[PROVENANCE]
    )
    for root, key in zip(roots, keys, strict=True):
        signed = signed_envelope(key, slsa_provenance())
        assert verify_artifact(image_spec(signed), trust_in(by_key), None, NOW_MS).state == VERIFIED
        signed.certificates.extend(der_chain(root.issue("builder", public_key(key))))
        assert verify_artifact(image_spec(signed), trust_in(by_root), None, NOW_MS).state == VERIFIED


def test_policy_with_a_weak_key_or_too_many_keys_is_rejected(builder: CryptoSigner) -> None:
    weak = encode_public_key(ec.generate_private_key(ec.SECP256K1()).public_key())
    entry = trusted_signer(builder, PROVENANCE)
    entry.public_key_pem += weak
    with pytest.raises(ValueError, match="P-256"):
        read_signer(entry)
    entry.public_key_pem = public_pem(builder) * 17
    with pytest.raises(ValueError, match="at most 16 keys"):
        read_signer(entry)
