"""Tests per-platform evidence, envelopes stored as blobs, and certificate chain ordering."""

import itertools
import json
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.features.supply.verdict import verify_artifact
from controller.fleet.supply.certificates import BadChain, verify_chain
from controller.fleet.supply.trust import BASE_REQUIREMENTS, SupplyTrust, read_signer
from controller.fleet.supply.verification import Verification
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.envelopes import COSIGN_TYPE, CYCLONEDX_TYPE, SPDX_TYPES
from souverix.v1 import artifact_pb2, observation_pb2
from souverix.v1.artifact_pb2 import REQUIREMENT_PROVENANCE, REQUIREMENT_SBOM, REQUIREMENT_SIGNATURE
from tests.unit.controller.features.supply.artifact_steps import cyclonedx_sbom
from tests.unit.controller.features.supply.signers import (
    DIGEST,
    NOW_MS,
    FactoryCa,
    der_chain,
    image_spec,
    in_toto_statement,
    signed_envelope,
    slsa_provenance,
    trusted_signer,
)

BUILDER = CryptoSigner.generate_ed25519()
USES = artifact_pb2.SignerUse.values()[1:]
TRUST = SupplyTrust(
    "zone", (read_signer(trusted_signer(BUILDER, *USES, slsa_build_level=2)),), BASE_REQUIREMENTS, 0, "sha256:t"
)
AMD64, ARM64 = "a" * 64, "b" * 64


def reference(document: bytes) -> observation_pb2.BlobRef:
    return observation_pb2.BlobRef(digest=sha256_digest(document), size_bytes=len(document))


def sbom_statement(count: int, subject: str) -> bytes:
    return in_toto_statement(CYCLONEDX_TYPE, json.loads(cyclonedx_sbom(count)), subject)


def verify_test_release(*statements: bytes, image_id: str = "sha256:i") -> Verification:
    """Verifies a release that has the SBOM `bom(1)`, and `bom(2)` for arm64."""
    platforms: list[Any] = [
        {"platform": {"architecture": name}, "digest": f"sha256:{digest}", "image_id": image_id}
        for name, digest in (("amd64", AMD64), ("arm64", ARM64))
    ]
    platforms[1]["sbom"] = reference(cyclonedx_sbom(2))
    envelopes = (signed_envelope(BUILDER, statement) for statement in statements)
    release = image_spec(*envelopes, platforms=platforms, sbom=reference(cyclonedx_sbom(1)))
    return verify_artifact(
        release, TRUST, {sha256_digest(cyclonedx_sbom(n)): cyclonedx_sbom(n) for n in (1, 2)}, NOW_MS
    )


def test_a_requirement_is_met_once_it_is_proved_for_each_platform() -> None:
    one, both = (
        verify_test_release(slsa_provenance(AMD64)),
        verify_test_release(slsa_provenance(AMD64), slsa_provenance(ARM64)),
    )
    assert (one.fulfilled, one.slsa_build_level) == (frozenset(), 0)
    assert (both.fulfilled, both.slsa_build_level) == (frozenset({REQUIREMENT_PROVENANCE}), 2)


def test_signed_manifests_do_not_sign_an_index_but_signed_files_sign_their_list() -> None:
    signatures = [in_toto_statement(COSIGN_TYPE, {}, digest) for digest in (AMD64, ARM64)]
    assert verify_test_release(*signatures).state == artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
    assert verify_test_release(*signatures, image_id="").state == artifact_pb2.VERIFICATION_STATE_VERIFIED


def test_each_platform_needs_an_attestation_for_its_sbom() -> None:
    assert verify_test_release(sbom_statement(1, DIGEST)).fulfilled == set()
    assert verify_test_release(sbom_statement(1, DIGEST), sbom_statement(2, ARM64)).fulfilled == {REQUIREMENT_SBOM}
    assert verify_test_release(sbom_statement(1, AMD64), sbom_statement(2, ARM64)).fulfilled == {REQUIREMENT_SBOM}
    assert verify_test_release(sbom_statement(1, ARM64)).state == artifact_pb2.VERIFICATION_STATE_FAILED


def test_spdx_statement_counts_as_a_signature_if_the_artifact_has_no_spdx_sbom() -> None:
    assert verify_test_release(in_toto_statement(SPDX_TYPES[0], {}, DIGEST)).fulfilled == {REQUIREMENT_SIGNATURE}


def test_envelope_blob_is_used_only_if_it_is_stored() -> None:
    document, other = (
        signed_envelope(BUILDER, document).document for document in (slsa_provenance(), slsa_provenance(DIGEST, AMD64))
    )
    blob = reference(document)
    release = image_spec(artifact_pb2.SignedEnvelope(blob=blob))
    reasons = [
        verify_artifact(release, TRUST, blobs, NOW_MS).findings[0].reason
        for blobs in ({blob.digest: document}, {blob.digest: other}, {})
    ]
    assert reasons == ["VALID", "ENVELOPE_NOT_STORED", "ENVELOPE_NOT_STORED"]


def test_chain_can_be_in_any_order_but_must_be_complete() -> None:
    root, key = FactoryCa(), ec.generate_private_key(ec.SECP256R1()).public_key()
    line = FactoryCa("line", root)
    chain = (line.issue("station", key), line.certificate, root.certificate)
    for order in itertools.permutations(chain):
        assert verify_chain(der_chain(*order), root.certificate, NOW_MS).certificates == chain
        assert verify_chain(der_chain(*order), line.certificate, NOW_MS).certificates == chain[:2]
    with pytest.raises(BadChain, match="the issuer 'CN=line' is not among the trusted"):
        verify_chain(der_chain(chain[0], chain[2]), root.certificate, NOW_MS)
