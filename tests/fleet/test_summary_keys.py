"""Verification summaries follow the change and revocation of their signer's key."""

import pytest
from securesystemslib.signer._crypto_signer import CryptoSigner

from souverix.v1 import artifact_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replacement import rebuild
from tests.unit.controller.features.supply.artifact_steps import UNVERIFIABLE, VERIFIED
from tests.unit.controller.features.supply.signers import (
    DIGEST,
    image_spec,
    signed_envelope,
    slsa_provenance,
    trusted_signer,
)


@pytest.fixture
def region(fleet: Fleet) -> Controller:
    return fleet.add_controller("region", level="regional")


@pytest.fixture
def zone(fleet: Fleet, region: Controller) -> Controller:
    return fleet.add_controller("zone", region)


@pytest.fixture
def summaries(fleet: Fleet, region: Controller, zone: Controller) -> dict[str, artifact_pb2.SignedEnvelope]:
    """Two summaries of the region: from before and after a key change. The zone has already accepted the first."""
    builder = CryptoSigner.generate_ed25519()
    policy = artifact_pb2.SupplyPolicy(name="domains/region/supply-policy")
    policy.spec.signers.append(trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE))
    region.api.UpdateSupplyPolicy(artifact_pb2.UpdateSupplyPolicyRequest(policy=policy))
    evidence = signed_envelope(builder, slsa_provenance(DIGEST))
    old = artifact_pb2.SignedEnvelope(document=verify(region, "a", evidence).summary)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert verify(zone, "earlier", old).state == VERIFIED
    fleet.advance(seconds=1)
    region.change_key()
    request = artifact_pb2.GetArtifactRequest(name="domains/region/artifacts/a")
    new = region.api.GetArtifact(request).artifact.verdict.summary
    return {"old": old, "new": artifact_pb2.SignedEnvelope(document=new)}


def verify(controller: Controller, name: str, evidence: artifact_pb2.SignedEnvelope) -> artifact_pb2.ArtifactVerdict:
    """Creates an artifact in the controller's domain, and returns its verdict."""
    request = artifact_pb2.CreateArtifactRequest(domain=controller.name, artifact_id=name, spec=image_spec(evidence))
    artifact: artifact_pb2.Artifact = controller.api.CreateArtifact(request).artifact
    return artifact.verdict


def test_a_former_key_verifies_no_new_artifact(
    zone: Controller, summaries: dict[str, artifact_pb2.SignedEnvelope]
) -> None:
    earlier = artifact_pb2.GetArtifactRequest(name="domains/zone/artifacts/earlier")
    assert zone.api.GetArtifact(earlier).artifact.verdict.state == VERIFIED
    assert verify(zone, "old", summaries["old"]).state == UNVERIFIABLE
    assert verify(zone, "new", summaries["new"]).state == VERIFIED


def test_a_revocation_invalidates_new_and_already_accepted_summaries(
    fleet: Fleet, region: Controller, zone: Controller, summaries: dict[str, artifact_pb2.SignedEnvelope]
) -> None:
    assert verify(zone, "accepted", summaries["new"]).state == VERIFIED

    fleet.root.ctl("federation revoke-controller region-control --reason=stolen")
    rebuild(fleet, region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    for name, summary in summaries.items():
        assert verify(zone, name, summary).state == UNVERIFIABLE, name
    accepted = artifact_pb2.GetArtifactRequest(name="domains/zone/artifacts/accepted")
    assert zone.api.GetArtifact(accepted).artifact.verdict.state == UNVERIFIABLE


def test_a_new_master_of_record_signs_a_revoked_controllers_summaries_again(fleet: Fleet, region: Controller) -> None:
    builder = CryptoSigner.generate_ed25519()
    policy = artifact_pb2.SupplyPolicy(name="domains/region/supply-policy")
    policy.spec.signers.append(trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE))
    region.api.UpdateSupplyPolicy(artifact_pb2.UpdateSupplyPolicyRequest(policy=policy))
    verify(region, "a", signed_envelope(builder, slsa_provenance(DIGEST)))
    fleet.advance(seconds=5)

    fleet.root.ctl("federation revoke-controller region-control --reason=stolen")
    fleet.root.ctl("federation transfer-authority region --reason=stolen --force --to", fleet.root.id)
    fleet.advance(seconds=5)

    request = artifact_pb2.GetArtifactRequest(name="domains/region/artifacts/a")
    summary = fleet.root.api.GetArtifact(request).artifact.verdict.summary
    creation = artifact_pb2.CreateArtifactRequest(
        domain="region", artifact_id="b", spec=image_spec(artifact_pb2.SignedEnvelope(document=summary))
    )
    assert fleet.root.api.CreateArtifact(creation).artifact.verdict.state == VERIFIED
