import hashlib
import json
from dataclasses import replace
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.features.supply.summaries import sign_summary
from controller.features.supply.verdict import verify_artifact
from controller.fleet.state_view import timestamp
from controller.fleet.supply.certificates import describe_chain
from controller.fleet.supply.trust import BASE_REQUIREMENTS, SupplyTrust, read_signer
from controller.fleet.supply.verification import SummaryKey, Verification
from controller.pki.signing import Ed25519Signer
from souverix.v1 import artifact_pb2, observation_pb2
from tests.unit.controller.features.supply.signers import (
    BUILDER,
    DAY_MS,
    DIGEST,
    NOW_MS,
    PAYLOAD,
    FactoryCa,
    der_chain,
    encode_public_key,
    image_spec,
    in_toto_statement,
    public_key,
    signed_envelope,
    slsa_provenance,
    trusted_signer,
)

PROVENANCE = artifact_pb2.SIGNER_USE_PROVENANCE
SBOM = artifact_pb2.SIGNER_USE_SBOM
PAYLOAD_USE = artifact_pb2.SIGNER_USE_PAYLOAD
SUMMARY = artifact_pb2.SIGNER_USE_SUMMARY
ALL_USES = (PROVENANCE, SBOM, PAYLOAD_USE, SUMMARY)

VERIFIED = artifact_pb2.VERIFICATION_STATE_VERIFIED
UNSIGNED = artifact_pb2.VERIFICATION_STATE_UNSIGNED
UNVERIFIABLE = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
FAILED = artifact_pb2.VERIFICATION_STATE_FAILED

BOM = json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.6", "components": []}).encode()
BOM_DIGEST = hashlib.sha256(BOM).hexdigest()
BOM_REFERENCE = observation_pb2.BlobRef(digest=f"sha256:{BOM_DIGEST}", size_bytes=len(BOM))


@pytest.fixture
def builder() -> CryptoSigner:
    return CryptoSigner.generate_ed25519()


def trust(*signers: artifact_pb2.TrustedSigner, **fields: Any) -> SupplyTrust:
    read = tuple(map(read_signer, signers))
    plain = SupplyTrust("zone", read, BASE_REQUIREMENTS, 0, "sha256:t")
    return replace(plain, **fields)


def reasons(judgement: Verification) -> list[str]:
    return [finding.reason for finding in judgement.findings]


@pytest.mark.parametrize(
    "signer",
    [
        CryptoSigner.generate_ed25519(),
        CryptoSigner.generate_ecdsa(),
        CryptoSigner.generate_rsa(),
        CryptoSigner.generate_rsa(scheme="rsa-pkcs1v15-sha256"),
    ],
    ids=lambda signer: signer.public_key.scheme,
)
def test_provenance_from_a_trusted_builder_verifies(signer: CryptoSigner) -> None:
    believed = trust(trusted_signer(signer, PROVENANCE, slsa_build_level=3))

    found = verify_artifact(image_spec(signed_envelope(signer, slsa_provenance())), believed, None, NOW_MS)

    assert (found.state, found.slsa_build_level, found.expire_ms) == (VERIFIED, 3, None)
    assert found.fulfilled == {artifact_pb2.REQUIREMENT_SIGNATURE, artifact_pb2.REQUIREMENT_PROVENANCE}
    assert found.findings[0].signer == "build-system"


def test_artifact_without_signatures_is_unsigned(builder: CryptoSigner) -> None:
    found = verify_artifact(image_spec(), trust(trusted_signer(builder, *ALL_USES)), None, NOW_MS)
    assert (found.state, reasons(found)) == (UNSIGNED, ["REQUIREMENT_MISSING"])


def test_untrusted_signature_proves_nothing(builder: CryptoSigner) -> None:
    envelope = signed_envelope(CryptoSigner.generate_ed25519(), slsa_provenance())
    found = verify_artifact(image_spec(envelope), trust(trusted_signer(builder, *ALL_USES)), None, NOW_MS)
    assert (found.state, reasons(found)[0]) == (UNVERIFIABLE, "SIGNER_UNKNOWN")


def test_trusted_key_id_alone_proves_nothing(builder: CryptoSigner) -> None:
    envelope = json.loads(signed_envelope(CryptoSigner.generate_ed25519(), slsa_provenance()).document)
    envelope["signatures"][0]["keyid"] = builder.public_key.keyid
    forged = artifact_pb2.SignedEnvelope(document=json.dumps(envelope).encode())
    found = verify_artifact(image_spec(forged), trust(trusted_signer(builder, *ALL_USES)), None, NOW_MS)
    assert reasons(found)[0] == "SIGNER_UNKNOWN"


def test_changed_payload_and_changed_type_break_the_signature(builder: CryptoSigner) -> None:
    good = json.loads(signed_envelope(builder, slsa_provenance()).document)
    other = json.loads(signed_envelope(builder, slsa_provenance(builder="https://evil")).document)
    for changes in ({"payload": other["payload"]}, {"payloadType": "text/plain"}):
        forged = artifact_pb2.SignedEnvelope(document=json.dumps(good | changes).encode())
        found = verify_artifact(image_spec(forged), trust(trusted_signer(builder, *ALL_USES)), None, NOW_MS)
        assert (found.state, reasons(found)[0]) == (UNVERIFIABLE, "SIGNER_UNKNOWN")


def test_statement_about_another_payload_fails_verification(builder: CryptoSigner) -> None:
    good, other = signed_envelope(builder, slsa_provenance()), signed_envelope(builder, slsa_provenance("0" * 64))
    found = verify_artifact(image_spec(good, other), trust(trusted_signer(builder, PROVENANCE)), None, NOW_MS)
    assert (found.state, reasons(found)) == (FAILED, ["VALID", "SUBJECT_MISMATCH"])


def test_signer_is_trusted_only_within_its_configured_scope(builder: CryptoSigner) -> None:
    artifact = image_spec(signed_envelope(builder, slsa_provenance()))
    for entry, reason in (
        (trusted_signer(builder, SBOM), "USE_NOT_ALLOWED"),
        (trusted_signer(builder, PROVENANCE, components=["souverix-coeur"]), "SIGNER_UNKNOWN"),
        (trusted_signer(builder, PROVENANCE, builder_ids=["https://other"]), "BUILDER_UNKNOWN"),
        (trusted_signer(builder, PROVENANCE, expire_time=timestamp(NOW_MS)), "SIGNER_UNKNOWN"),
    ):
        found = verify_artifact(artifact, trust(entry), None, NOW_MS)
        assert (found.state, reasons(found)[0]) == (UNVERIFIABLE, reason)
    allowed = trusted_signer(builder, PROVENANCE, components=["souverix-*"], builder_ids=[BUILDER])
    assert verify_artifact(artifact, trust(allowed), None, NOW_MS).state == VERIFIED


def test_verdict_expires_with_its_signer(builder: CryptoSigner) -> None:
    entry = trusted_signer(builder, PROVENANCE, expire_time=timestamp(NOW_MS + DAY_MS))
    found = verify_artifact(image_spec(signed_envelope(builder, slsa_provenance())), trust(entry), None, NOW_MS)
    assert (found.state, found.expire_ms) == (VERIFIED, NOW_MS + DAY_MS)


def test_requirements_beyond_a_signature_must_be_met(builder: CryptoSigner) -> None:
    entry = trusted_signer(builder, *ALL_USES, slsa_build_level=2)
    demanded = BASE_REQUIREMENTS | {artifact_pb2.REQUIREMENT_PROVENANCE, artifact_pb2.REQUIREMENT_SBOM}
    strict = trust(entry, requirements=demanded, min_slsa_build_level=3)

    found = verify_artifact(image_spec(signed_envelope(builder, slsa_provenance())), strict, None, NOW_MS)

    assert found.state == UNVERIFIABLE
    assert reasons(found) == ["VALID", "REQUIREMENT_MISSING", "LEVEL_TOO_LOW"]
    assert "SBOM" in found.findings[1].message


@pytest.mark.parametrize("way", ["reference", "bom", "subject"])
def test_sbom_is_verified_by_a_statement_that_references_it(builder: CryptoSigner, way: str) -> None:
    payload = {
        "reference": in_toto_statement(
            "https://in-toto.io/attestation/reference/v0.1",
            {"references": [{"digest": {"sha256": BOM_DIGEST}}]},
            DIGEST,
        ),
        "bom": in_toto_statement("https://cyclonedx.org/bom", json.loads(BOM), DIGEST),
        "subject": slsa_provenance(DIGEST, BOM_DIGEST),
    }[way]
    artifact = image_spec(signed_envelope(builder, payload), sbom=BOM_REFERENCE)
    believed = trust(trusted_signer(builder, *ALL_USES))

    found = verify_artifact(artifact, believed, {BOM_REFERENCE.digest: BOM}, NOW_MS)

    assert artifact_pb2.REQUIREMENT_SBOM in found.fulfilled
    not_held = verify_artifact(artifact, believed, None, NOW_MS)
    assert artifact_pb2.REQUIREMENT_SBOM not in not_held.fulfilled
    assert "SBOM_NOT_STORED" in reasons(not_held)


def test_mismatched_sbom_fails_verification(builder: CryptoSigner) -> None:
    believed = trust(trusted_signer(builder, *ALL_USES))
    other = in_toto_statement("https://cyclonedx.org/bom", {"bomFormat": "CycloneDX"}, DIGEST)
    held = verify_artifact(
        image_spec(signed_envelope(builder, other), sbom=BOM_REFERENCE), believed, {BOM_REFERENCE.digest: BOM}, NOW_MS
    )
    assert (held.state, reasons(held)) == (FAILED, ["VALID", "SBOM_MISMATCH", "REQUIREMENT_MISSING"])
    changed = verify_artifact(image_spec(sbom=BOM_REFERENCE), believed, {BOM_REFERENCE.digest: BOM + b" "}, NOW_MS)
    assert (changed.state, reasons(changed)[0]) == (FAILED, "SBOM_MISMATCH")


def test_invalid_sbom_is_treated_as_missing(builder: CryptoSigner) -> None:
    data = b'{"bomFormat": "CycloneDX", "specVersion": "1.6", "surprise": 1}'
    digest = hashlib.sha256(data).hexdigest()
    reference = observation_pb2.BlobRef(digest=f"sha256:{digest}", size_bytes=len(data))
    envelope = signed_envelope(builder, slsa_provenance(DIGEST, digest))
    found = verify_artifact(
        image_spec(envelope, sbom=reference),
        trust(trusted_signer(builder, *ALL_USES)),
        {reference.digest: data},
        NOW_MS,
    )
    assert reasons(found)[0] == "SBOM_INVALID"
    assert artifact_pb2.REQUIREMENT_SBOM not in found.fulfilled


@pytest.mark.parametrize(
    "document",
    [
        b"",
        b"{}",
        b"[" * 500,
        b'{"payload": "e30=", "payloadType": "t", "signatures": []}',
        b'{"payload": "e30=", "payloadType": "t", "signatures": [{"sig": "*"}]}',
        b'{"payload": 1, "payloadType": "t", "signatures": [{"sig": "AA=="}]}',
        b'{"payload": "e30=", "payloadType": ["t"], "signatures": [{"sig": "AA=="}]}',
        b'{"payload": "e30=", "payload": "e30=", "payloadType": "t", "signatures": [{"sig": "AA=="}]}',
        b'{"payload": "e30=", "payloadType": "t", "signatures": [7]}',
        b'{"payload": "e30=", "payloadType": "t", "signatures": [{"sig": "AA=="}]}',
    ],
)
def test_hostile_envelopes_prove_nothing(builder: CryptoSigner, document: bytes) -> None:
    envelope = artifact_pb2.SignedEnvelope(document=document, certificates=[b"\x30", b""])
    found = verify_artifact(image_spec(envelope), trust(trusted_signer(builder, *ALL_USES)), None, NOW_MS)
    assert found.state == UNVERIFIABLE


@pytest.mark.parametrize(
    "payload",
    [
        b"{}",
        b"[1]",
        b'{"_type": "https://in-toto.io/Statement/v1", "predicateType": "x", "subject": []}',
        b'{"_type": "https://in-toto.io/Statement/v1", "predicateType": 1, "subject": [{}]}',
        b'{"_type": "https://in-toto.io/Statement/v1", "predicateType": "x", "subject": ["a"]}',
        b'{"_type": "https://in-toto.io/Statement/v1", "predicateType": "x", "subject": [{"digest": 1}]}',
        in_toto_statement("https://slsa.dev/provenance/v1", {"runDetails": 7}, DIGEST),
        in_toto_statement("https://slsa.dev/provenance/v1", {"runDetails": {"builder": []}}, DIGEST),
        in_toto_statement("https://slsa.dev/verification_summary/v1", {"verifiedLevels": 1}, DIGEST),
        in_toto_statement("https://cyclonedx.org/bom", {}, DIGEST),
    ],
)
def test_malformed_statements_from_a_trusted_signer_prove_nothing(builder: CryptoSigner, payload: bytes) -> None:
    found = verify_artifact(
        image_spec(signed_envelope(builder, payload)), trust(trusted_signer(builder, *ALL_USES)), None, NOW_MS
    )
    assert found.state == UNVERIFIABLE


# Certificates.


def factory(name: str = "factory-ca") -> tuple[FactoryCa, FactoryCa, artifact_pb2.TrustedSigner]:
    root = FactoryCa(name)
    line = FactoryCa("line-1", above=root, path_length=0)
    entry = artifact_pb2.TrustedSigner(name=name, root_certificate_pem=root.pem, uses=[PAYLOAD_USE])
    return root, line, entry


def signed_by_factory(line: FactoryCa, key: Any, data: bytes = PAYLOAD, **more: Any) -> artifact_pb2.PayloadSignature:
    leaf = line.issue("signing-station", key.public_key(), **more)
    if isinstance(key, ed25519.Ed25519PrivateKey):
        signature = key.sign(hashlib.sha256(data).digest())
    elif isinstance(key, rsa.RSAPrivateKey):
        signature = key.sign(data, padding.PKCS1v15(), hashes.SHA256())
    else:
        signature = key.sign(data, ec.ECDSA(hashes.SHA256()))
    return artifact_pb2.PayloadSignature(signature=signature, certificates=der_chain(leaf, line.certificate))


@pytest.mark.parametrize(
    "key",
    [
        ec.generate_private_key(ec.SECP256R1()),
        ed25519.Ed25519PrivateKey.generate(),
        rsa.generate_private_key(65537, 2048),
    ],
    ids=lambda key: type(key).__name__,
)
def test_firmware_signature_chains_to_the_factory_root(key: Any) -> None:
    _, line, entry = factory()
    artifact = image_spec(payload_signature=signed_by_factory(line, key))

    found = verify_artifact(artifact, trust(entry), None, NOW_MS)

    assert (found.state, found.findings[0].signer) == (VERIFIED, "factory-ca")
    assert found.expire_ms == NOW_MS + 30 * DAY_MS


def test_broken_chain_proves_nothing_and_broken_signature_fails_verification() -> None:
    root, line, entry = factory()
    key = ec.generate_private_key(ec.SECP256R1())
    good = signed_by_factory(line, key)
    leaf = root.issue("not-an-authority", key.public_key())
    below_leaf = FactoryCa("deep", above=line, path_length=0)
    cases: dict[str, list[list[bytes]]] = {
        "CHAIN_BROKEN": [
            [good.certificates[0]],
            [good.certificates[1]],
            [good.certificates[0], *der_chain(leaf)],
            [*der_chain(below_leaf.issue("x", key.public_key()), below_leaf.certificate), good.certificates[1]],
            [*der_chain(FactoryCa("stranger").issue("x", key.public_key()))],
            [b"nonsense"],
            [good.certificates[0]] * 9,
        ],
        "SIGNER_UNKNOWN": [[]],
    }
    for reason, chains in cases.items():
        for chain in chains:
            signature = artifact_pb2.PayloadSignature(signature=good.signature, certificates=chain)
            found = verify_artifact(image_spec(payload_signature=signature), trust(entry), None, NOW_MS)
            assert (found.state, reasons(found)[0]) == (UNVERIFIABLE, reason), len(chain)
    broken = signed_by_factory(line, key, b"other firmware")
    found = verify_artifact(image_spec(payload_signature=broken), trust(entry), None, NOW_MS)
    assert (found.state, reasons(found)[0]) == (FAILED, "SIGNATURE_BROKEN")


def test_certificates_are_trusted_only_while_valid() -> None:
    _, line, entry = factory()
    key = ec.generate_private_key(ec.SECP256R1())
    artifact = image_spec(payload_signature=signed_by_factory(line, key))
    for now_ms in (NOW_MS - 60 * DAY_MS, NOW_MS + 31 * DAY_MS):
        found = verify_artifact(artifact, trust(entry), None, now_ms)
        assert (found.state, reasons(found)[0]) == (UNVERIFIABLE, "CHAIN_BROKEN")


def test_corrupt_certificate_invalidates_only_its_own_evidence(builder: CryptoSigner) -> None:
    """A certificate's names are parsed lazily, long after the certificate was loaded."""
    _, line, entry = factory()
    key = ec.generate_private_key(ec.SECP256R1())
    signature = signed_by_factory(line, key)
    damaged = signature.certificates[0].replace(b"signing-station", b"signing-\xff\xfe\xfdtion")
    signature.certificates[0] = damaged
    artifact = image_spec(signed_envelope(builder, slsa_provenance()), payload_signature=signature)

    found = verify_artifact(artifact, trust(trusted_signer(builder, PROVENANCE), entry), None, NOW_MS)

    assert (found.state, reasons(found)) == (VERIFIED, ["VALID", "CHAIN_BROKEN"])
    assert [certificate.subject for certificate in describe_chain(signature.certificates)] == ["CN=line-1"]


def test_envelope_can_include_signer_certificates() -> None:
    _, line, entry = factory()
    entry.uses[:] = [PROVENANCE]
    signer = CryptoSigner.generate_ecdsa()
    envelope = signed_envelope(signer, slsa_provenance())
    leaf = line.issue("builder", public_key(signer))
    envelope.certificates.extend(der_chain(leaf, line.certificate))
    assert verify_artifact(image_spec(envelope), trust(entry), None, NOW_MS).state == VERIFIED

    other = signed_envelope(CryptoSigner.generate_ecdsa(), slsa_provenance())
    other.certificates.extend(envelope.certificates)
    found = verify_artifact(image_spec(other), trust(entry), None, NOW_MS)
    assert (found.state, reasons(found)[0]) == (FAILED, "SIGNATURE_BROKEN")


# Verification summaries.

URI = "souverix:domains/region-a/supply-policy"


def signed_summary(
    artifact: artifact_pb2.ArtifactSpec, signer: Any, level: int = 2, end_ms: int | None = None
) -> artifact_pb2.SignedEnvelope:
    verdict = artifact_pb2.ArtifactVerdict(
        state=VERIFIED,
        fulfilled=[artifact_pb2.REQUIREMENT_SIGNATURE, artifact_pb2.REQUIREMENT_SBOM],
        slsa_build_level=level,
        trust_digest="sha256:" + "a" * 64,
        verifier="region-a-control",
        verify_time=timestamp(NOW_MS),
    )
    if end_ms is not None:
        verdict.expire_time.CopyFrom(timestamp(end_ms))
    return artifact_pb2.SignedEnvelope(document=sign_summary(artifact, verdict, URI, signer))


def test_summary_from_an_upstream_controller_is_sufficient() -> None:
    region = Ed25519Signer.generate()
    keys = [SummaryKey("region-a-control", Ed25519PublicKey.from_public_bytes(region.public_key))]
    demanded = BASE_REQUIREMENTS | {artifact_pb2.REQUIREMENT_SBOM, artifact_pb2.REQUIREMENT_PROVENANCE}
    believed = trust(requirements=demanded, min_slsa_build_level=2)
    artifact = image_spec(signed_summary(image_spec(), region))

    found = verify_artifact(artifact, believed, None, NOW_MS, keys, {URI: "sha256:" + "a" * 64})

    assert (found.state, found.slsa_build_level) == (VERIFIED, 2)
    assert found.findings[0].signer == "region-a-control"
    assert verify_artifact(artifact, believed, None, NOW_MS).state == UNVERIFIABLE


def test_summary_is_ignored_after_a_trust_change_or_expiry() -> None:
    region = Ed25519Signer.generate()
    keys = [SummaryKey("region-a-control", Ed25519PublicKey.from_public_bytes(region.public_key))]
    artifact = image_spec(signed_summary(image_spec(), region))
    found = verify_artifact(artifact, trust(), None, NOW_MS, keys, {URI: "sha256:" + "b" * 64})
    assert (found.state, reasons(found)[0]) == (UNVERIFIABLE, "SUMMARY_OUTDATED")
    ended = image_spec(signed_summary(image_spec(), region, end_ms=NOW_MS))
    found = verify_artifact(ended, trust(), None, NOW_MS, keys)
    assert (found.state, reasons(found)[0]) == (UNVERIFIABLE, "SUMMARY_OUTDATED")


def test_summary_from_a_trusted_verifier_can_pass_or_fail_verification(builder: CryptoSigner) -> None:
    def artifact_with_summary(result: str, resource: str = "souverix:souverix-rempart@1.4.7") -> Any:
        predicate = {
            "verifier": {"id": "https://verifier.example"},
            "resourceUri": resource,
            "verificationResult": result,
            "verifiedLevels": ["SLSA_BUILD_LEVEL_3", "SLSA_BUILD_LEVEL_99", 7],
        }
        payload = in_toto_statement("https://slsa.dev/verification_summary/v1", predicate, DIGEST)
        return image_spec(signed_envelope(builder, payload))

    believed = trust(trusted_signer(builder, SUMMARY))
    passed = verify_artifact(artifact_with_summary("PASSED"), believed, None, NOW_MS)
    assert (passed.state, passed.slsa_build_level) == (VERIFIED, 3)
    assert verify_artifact(artifact_with_summary("FAILED"), believed, None, NOW_MS).state == FAILED
    elsewhere = verify_artifact(artifact_with_summary("PASSED", "pkg:oci/other"), believed, None, NOW_MS)
    assert (elsewhere.state, reasons(elsewhere)[0]) == (UNVERIFIABLE, "RESOURCE_MISMATCH")
    unnamed = verify_artifact(artifact_with_summary("PASSED"), trust(trusted_signer(builder, PROVENANCE)), None, NOW_MS)
    assert reasons(unnamed)[0] == "USE_NOT_ALLOWED"


def test_policy_requires_strong_keys() -> None:
    weak = rsa.generate_private_key(65537, 1024).public_key()  # noqa: S505 it is to be refused
    with pytest.raises(ValueError, match="2048"):
        read_signer(artifact_pb2.TrustedSigner(public_key_pem=encode_public_key(weak)))
    for entry in (
        artifact_pb2.TrustedSigner(),
        artifact_pb2.TrustedSigner(public_key_pem="x"),
        artifact_pb2.TrustedSigner(root_certificate_pem="x"),
    ):
        with pytest.raises(ValueError, match=r"PEM|needs"):
            read_signer(entry)
