"""Tests creating, verifying and listing artifacts over gRPC, including missing and invalid evidence."""

import asyncio
import hashlib
import json
import time
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.features.supply import artifacts as supply_artifacts
from controller.features.supply.summaries import sign_summary
from controller.features.supply.verdict import verify_artifact
from controller.fleet.supply.trust import effective_policy, trust_digest
from controller.fleet.supply.verification import Verification
from federation.events.aspects import SUPPLY_POLICY
from souverix.v1 import artifact_pb2, authority_pb2
from tests.unit.controller.features.supply.artifact_steps import (
    NAME,
    UNVERIFIABLE,
    VERIFIED,
    create_artifact,
    cyclonedx_sbom,
    get_artifact,
    upload_requests,
    verify_controller,
    wait_for_artifact,
)
from tests.unit.controller.features.supply.signers import (
    DAY_MS,
    DIGEST,
    FactoryCa,
    der_chain,
    image_spec,
    public_key,
    signed_envelope,
    slsa_provenance,
    trusted_signer,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, replicate_log, serve_zone
from tools.lab.waiting import DEADLINE_S


async def test_created_artifact_is_verified_and_its_verdict_is_recorded(
    root: Controller, builder: CryptoSigner
) -> None:
    await verify_controller(root, trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE, slsa_build_level=2))

    artifact = await create_artifact(root, image_spec(signed_envelope(builder, slsa_provenance())))

    assert (artifact.name, artifact.domain) == (NAME, "global")
    verdict = artifact.verdict
    assert (verdict.state, verdict.verifier, artifact.verdict_stale) == (VERIFIED, "global-control", False)
    assert json.loads(verdict.summary)["payloadType"] == "application/vnd.in-toto+json"
    assert (await get_artifact(root)) == artifact


async def test_trust_change_triggers_reverification(root: Controller, builder: CryptoSigner) -> None:
    artifact = await create_artifact(root, image_spec(signed_envelope(builder, slsa_provenance())))
    assert artifact.verdict.state == UNVERIFIABLE

    await verify_controller(root, trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE))
    better = await wait_for_artifact(root, lambda a: a.verdict.state == VERIFIED)
    assert not better.verdict_stale

    await verify_controller(root)
    worse = await wait_for_artifact(root, lambda a: a.verdict.state == UNVERIFIABLE)
    assert (worse.etag, worse.verdict.summary) == (artifact.etag, b"")


async def test_changing_only_the_gate_preserves_verdicts(root: Controller, builder: CryptoSigner) -> None:
    entry = trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE)
    before = await verify_controller(root, entry)
    artifact = await create_artifact(root, image_spec(signed_envelope(builder, slsa_provenance())))
    after = await verify_controller(root, entry, enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    assert before.trust_digest == after.trust_digest
    assert before.etag != after.etag
    assert (await get_artifact(root)).verdict == artifact.verdict


async def test_changed_artifact_is_reverified(root: Controller, builder: CryptoSigner) -> None:
    await verify_controller(root, trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE))
    old = await create_artifact(root, image_spec(signed_envelope(builder, slsa_provenance())))
    assert old.verdict.state == VERIFIED
    del old.spec.envelopes[:]
    request = artifact_pb2.UpdateArtifactRequest(artifact=old)
    request.update_mask.paths.append("spec.envelopes")

    new = (await root.stub.UpdateArtifact(request)).artifact

    assert new.verdict.state != VERIFIED
    assert new.spec == old.spec
    error = await expect_rpc_error(root.stub.UpdateArtifact(request))
    assert (error.code, error.info.reason) == (grpc.StatusCode.ABORTED, "ETAG_MISMATCH")


async def test_envelope_is_attached_once(root: Controller, builder: CryptoSigner) -> None:
    await verify_controller(root, trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE))
    old = await create_artifact(root, image_spec())
    request = artifact_pb2.AttachEnvelopeRequest(
        name=NAME, envelope=signed_envelope(builder, slsa_provenance()), etag=old.etag
    )
    new = (await root.stub.AttachEnvelope(request)).artifact
    assert (old.verdict.state, new.verdict.state) == (artifact_pb2.VERIFICATION_STATE_UNSIGNED, VERIFIED)
    error = await expect_rpc_error(root.stub.AttachEnvelope(request))
    assert error.code is grpc.StatusCode.ABORTED
    request.etag = ""
    error = await expect_rpc_error(root.stub.AttachEnvelope(request))
    assert error.code is grpc.StatusCode.ALREADY_EXISTS


async def test_missing_certificates_can_be_added_to_an_envelope(root: Controller, builder: CryptoSigner) -> None:
    factory = FactoryCa("factory-ca", now_ms=time.time_ns() // 1_000_000)
    entry = artifact_pb2.TrustedSigner(
        name="factory-ca", root_certificate_pem=factory.pem, uses=[artifact_pb2.SIGNER_USE_PROVENANCE]
    )
    await verify_controller(root, entry)
    envelope = signed_envelope(builder, slsa_provenance())
    forgotten = await create_artifact(root, image_spec(envelope))
    finding = forgotten.verdict.findings[0]
    assert finding.reason == "SIGNER_UNKNOWN"
    assert "attach the envelope again with the certificate chain" in finding.message

    leaf = factory.issue("builder", public_key(builder), until_ms=factory.now_ms + DAY_MS)
    envelope.certificates.extend(der_chain(leaf))
    request = artifact_pb2.AttachEnvelopeRequest(name=NAME, envelope=envelope)
    added = (await root.stub.AttachEnvelope(request)).artifact

    assert (added.verdict.state, len(added.spec.envelopes)) == (VERIFIED, 1)
    for certificates in (list(envelope.certificates), list[bytes]()):
        again = artifact_pb2.SignedEnvelope(document=envelope.document, certificates=certificates)
        request = artifact_pb2.AttachEnvelopeRequest(name=NAME, envelope=again)
        error = await expect_rpc_error(root.stub.AttachEnvelope(request))
        assert error.code is grpc.StatusCode.ALREADY_EXISTS


async def test_verification_error_in_one_artifact_does_not_affect_others(
    root: Controller, builder: CryptoSigner, monkeypatch: pytest.MonkeyPatch
) -> None:
    await verify_controller(root, trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE))
    odd = image_spec(signed_envelope(builder, slsa_provenance()))
    odd.component = "odd"
    looked = asyncio.Event()
    loop = asyncio.get_running_loop()

    def faulty(result: artifact_pb2.ArtifactSpec, *rest: Any) -> Verification:
        if result.component == "odd":
            loop.call_soon_threadsafe(looked.set)
            raise ArithmeticError("a fault of ours")
        return verify_artifact(result, *rest)

    monkeypatch.setattr("controller.features.supply.verifier.verify_artifact", faulty)
    assert not (await create_artifact(root, odd, "odd")).HasField("verdict")
    looked.clear()
    async with asyncio.timeout(DEADLINE_S):
        await looked.wait()
    assert (
        await create_artifact(root, image_spec(signed_envelope(builder, slsa_provenance())))
    ).verdict.state == VERIFIED


async def test_uploaded_sbom_counts_towards_the_verdict(root: Controller, builder: CryptoSigner) -> None:
    data = cyclonedx_sbom(200)
    uploaded = await root.stub.UploadSbom(upload_requests(data))
    assert (uploaded.component_count, uploaded.spec_version) == (200, "1.6")
    await verify_controller(
        root, trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE), requirements=[artifact_pb2.REQUIREMENT_SBOM]
    )
    about_both = slsa_provenance(DIGEST, hashlib.sha256(data).hexdigest())

    artifact = await create_artifact(root, image_spec(signed_envelope(builder, about_both), sbom=uploaded.sbom))

    assert artifact.verdict.state == VERIFIED
    assert artifact_pb2.REQUIREMENT_SBOM in artifact.verdict.fulfilled


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "DOCUMENT_NO_JSON"),
        (b"{" * 100_000, "DOCUMENT_TOO_DEEP"),
        (cyclonedx_sbom().replace(b"CycloneDX", b"Cyclone", 1), "SBOM_FORMAT_UNKNOWN"),
        (cyclonedx_sbom()[:-1] + b', "version": 1, "version": 2}', "DOCUMENT_AMBIGUOUS"),
        (cyclonedx_sbom()[:-1] + b', "extra": 1}', "SBOM_INVALID"),
    ],
)
async def test_invalid_sbom_is_rejected_and_not_stored(root: Controller, data: bytes, reason: str) -> None:
    error = await expect_rpc_error(root.stub.UploadSbom(upload_requests(data, 100_000)))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
    assert error.info.metadata["document_reason"] == reason
    digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
    assert await root.host.blobs.missing([digest]) == [digest]


async def test_upload_limits_are_enforced(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supply_artifacts, "MAX_SBOM_BYTES", 10_000)
    error = await expect_rpc_error(root.stub.UploadSbom(upload_requests(b"[" * 20_000)))
    assert "10000 bytes" in error.message
    big = artifact_pb2.UploadSbomRequest(data=b" " * 300_000)
    error = await expect_rpc_error(root.stub.UploadSbom(iter([big])))
    assert "262144" in error.message

    monkeypatch.setattr(supply_artifacts, "UPLOAD_TIMEOUT_S", 0.1)
    go_on = asyncio.Event()

    async def slowly() -> AsyncIterator[artifact_pb2.UploadSbomRequest]:
        yield artifact_pb2.UploadSbomRequest(data=b"[")
        await go_on.wait()

    error = await expect_rpc_error(root.stub.UploadSbom(slowly()))
    go_on.set()
    assert (error.code, error.info.reason) == (grpc.StatusCode.DEADLINE_EXCEEDED, "UPLOAD_TOO_SLOW")
    monkeypatch.setattr(supply_artifacts, "MAX_UPLOADS", 0)
    error = await expect_rpc_error(root.stub.UploadSbom(upload_requests(cyclonedx_sbom())))
    assert error.code is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_validate_only_returns_a_verdict_and_writes_nothing(root: Controller) -> None:
    before = root.replica.state.next_offset
    artifact = await create_artifact(root, image_spec(), validate_only=True)
    assert artifact.verdict.state == artifact_pb2.VERIFICATION_STATE_UNSIGNED
    assert root.replica.state.next_offset == before


async def test_invalid_field_is_reported(root: Controller, builder: CryptoSigner) -> None:
    good = image_spec()

    def changed(**fields: Any) -> artifact_pb2.ArtifactSpec:
        other = artifact_pb2.ArtifactSpec()
        other.CopyFrom(good)
        other.MergeFrom(artifact_pb2.ArtifactSpec(**fields))
        return other

    envelope = artifact_pb2.SignedEnvelope(document=b"{}")
    for declared, field in (
        (artifact_pb2.ArtifactSpec(), "spec.kind"),
        (changed(digest="sha256:short"), "spec.digest"),
        (changed(version=" " * 300), "spec.version"),
        (changed(purl="openssl"), "spec.purl"),
        (changed(envelopes=[envelope]), "spec.envelopes[0].document"),
        (changed(envelopes=[signed_envelope(builder, slsa_provenance())] * 65), "spec.envelopes"),
        (changed(payload_signature=artifact_pb2.PayloadSignature()), "spec.payload_signature.signature"),
        (changed(sbom={"digest": good.digest}), "spec.sbom.size_bytes"),
        *(
            (changed(measurements=measurements), f"spec.measurements{field}")
            for measurements, field in (
                ({"files": [{"name": "gateway", "digest": good.digest}]}, ".files[0].name"),
                ({"files": [{"name": "/gateway", "digest": "1"}]}, ".files[0].digest"),
                ({"files": [{"name": "/gateway", "digest": good.digest}] * 2}, ""),
                ({"files": [{"name": "/" * 9000, "digest": good.digest}]}, ""),
                ({"registers": [{"register": "files"}]}, ".registers[0].register"),
                ({"registers": [{"register": "The Kernel"}]}, ".registers[0].register"),
                ({"registers": [{"register": "kernel"}]}, ".registers[0].value"),
            )
        ),
    ):
        error = await expect_rpc_error(create_artifact(root, declared))
        assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)
    for policy, field in (
        (artifact_pb2.SupplyPolicySpec(signers=[trusted_signer(builder)]), "spec.signers[0].uses"),
        (artifact_pb2.SupplyPolicySpec(signers=[artifact_pb2.TrustedSigner()]), "spec.signers[0].name"),
        (
            artifact_pb2.SupplyPolicySpec(
                signers=[artifact_pb2.TrustedSigner(name="a", public_key_pem="x", uses=[artifact_pb2.SIGNER_USE_SBOM])]
            ),
            "spec.signers[0]",
        ),
        (artifact_pb2.SupplyPolicySpec(min_slsa_build_level=9), "spec.min_slsa_build_level"),
        (artifact_pb2.SupplyPolicySpec(requirements=[artifact_pb2.REQUIREMENT_UNSPECIFIED]), "spec.requirements[0]"),
    ):
        request = artifact_pb2.UpdateSupplyPolicyRequest(
            policy={"name": "domains/global/supply-policy", "spec": policy}
        )
        error = await expect_rpc_error(root.stub.UpdateSupplyPolicy(request))
        assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def test_artifacts_are_listed_filtered_watched_and_deleted(root: Controller) -> None:
    await create_artifact(root, image_spec())
    other = image_spec()
    other.version = "1.4.8"
    await create_artifact(root, other, "rempart-1-4-8")
    listed = await root.stub.ListArtifacts(artifact_pb2.ListArtifactsRequest(page_size=1))
    assert [a.id for a in listed.artifacts] == ["rempart-1-4-7"]
    assert listed.next_page_token
    request = artifact_pb2.ListArtifactsRequest(version="1.4.8")
    assert [a.id for a in (await root.stub.ListArtifacts(request)).artifacts] == ["rempart-1-4-8"]
    request = artifact_pb2.ListArtifactsRequest(states=[VERIFIED])
    assert not (await root.stub.ListArtifacts(request)).artifacts

    stream = root.stub.WatchArtifacts(artifact_pb2.WatchArtifactsRequest(domain="global"))
    seen = [await asyncio.wait_for(stream.read(), DEADLINE_S) for _ in range(3)]
    assert [s.WhichOneof("step") for s in seen] == ["changed", "changed", "bookmark"]
    await root.stub.DeleteArtifact(artifact_pb2.DeleteArtifactRequest(name=NAME))
    step = await asyncio.wait_for(stream.read(), DEADLINE_S)
    assert step.deleted == NAME
    stream.cancel()
    error = await expect_rpc_error(root.stub.GetArtifact(artifact_pb2.GetArtifactRequest(name=NAME)))
    assert error.code is grpc.StatusCode.NOT_FOUND


async def test_zone_can_verify_with_only_the_regions_summary(tmp_path: Any, builder: CryptoSigner) -> None:
    autonomy = authority_pb2.Autonomy(can_operate_isolated=True, can_modify_policies=True, can_deploy_versions=True)
    async with serve_zone(tmp_path / "zone", autonomy, "edge-a1-control") as (zone, parent):
        verdict = artifact_pb2.ArtifactVerdict(
            state=VERIFIED,
            fulfilled=[artifact_pb2.REQUIREMENT_SIGNATURE],
            trust_digest=trust_digest(effective_policy(parent.state, "global")),
            verifier=parent.name,
        )
        uri = "souverix:domains/global/supply-policy"
        summary = sign_summary(image_spec(), verdict, uri, parent.signer)
        request = artifact_pb2.CreateArtifactRequest(
            domain="edge-a1", artifact_id="rempart", spec=image_spec(artifact_pb2.SignedEnvelope(document=summary))
        )

        artifact = (await zone.stub.CreateArtifact(request)).artifact

        assert artifact.verdict.state == VERIFIED
        assert artifact.verdict.findings[0].signer == parent.name

        believed = artifact_pb2.SupplyPolicySpec(signers=[trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE)])
        parent.submit(lambda p: p.write("global", "domains/global", SUPPLY_POLICY, believed, principal="user:test"))
        await replicate_log(parent, zone)
        name = artifact_pb2.VerifyArtifactRequest(name=artifact.name)
        later = (await zone.stub.VerifyArtifact(name)).verdict
        assert later.findings[0].reason == "SUMMARY_OUTDATED"


async def test_a_large_envelope_is_attached_as_a_blob(root: Controller, builder: CryptoSigner) -> None:
    await verify_controller(root, trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE))
    await create_artifact(root, image_spec())
    document = signed_envelope(builder, slsa_provenance() + b" " * 150_000).document

    def upload(data: bytes) -> Any:
        return root.stub.UploadEnvelope(iter([artifact_pb2.UploadEnvelopeRequest(data=data)]))

    assert "invalid envelope" in (await expect_rpc_error(upload(cyclonedx_sbom()))).message
    envelope = artifact_pb2.SignedEnvelope(blob=(await upload(document)).blob)
    request = artifact_pb2.AttachEnvelopeRequest(name=NAME, envelope=envelope)
    assert (await root.stub.AttachEnvelope(request)).artifact.verdict.state == VERIFIED
    assert (await expect_rpc_error(root.stub.AttachEnvelope(request))).code == grpc.StatusCode.ALREADY_EXISTS
    request.envelope.blob.size_bytes = 2**40
    assert "envelope.blob.size_bytes" in (await expect_rpc_error(root.stub.AttachEnvelope(request))).message
