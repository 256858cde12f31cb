"""Verification summaries follow the rotation and revocation of their signer's key."""

from __future__ import annotations

import pytest
from securesystemslib.signer._crypto_signer import CryptoSigner

from souverix.v1 import artifact_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.unit.controller.features.supply.signers import (
    DIGEST,
    enveloped,
    provenance,
    spec,
    trusted,
)
from tests.unit.controller.features.supply.supplied import UNVERIFIABLE, VERIFIED


@pytest.fixture
def region(fleet: Fleet) -> Controller:
    return fleet.add_controller("region", level="regional")


@pytest.fixture
def zone(fleet: Fleet, region: Controller) -> Controller:
    return fleet.add_controller("zone", region)


@pytest.fixture
def summaries(fleet: Fleet, region: Controller) -> dict[str, artifact_pb2.SignedEnvelope]:
    """Two summaries of the region: one signed with its granted key, and one after a rotation."""
    builder = CryptoSigner.generate_ed25519()
    policy = artifact_pb2.SupplyPolicy(name="domains/region/supply-policy")
    policy.spec.signers.append(trusted(builder, artifact_pb2.SIGNER_USE_PROVENANCE))
    region.api.UpdateSupplyPolicy(artifact_pb2.UpdateSupplyPolicyRequest(policy=policy))
    evidence = enveloped(builder, provenance(DIGEST))
    granted = verify(region, "granted", evidence).summary
    region.ctl("federation rotate-key")
    rotated = verify(region, "rotated", evidence).summary
    fleet.advance(seconds=RECONNECT_TIME_S)
    return {
        "granted": artifact_pb2.SignedEnvelope(document=granted),
        "rotated": artifact_pb2.SignedEnvelope(document=rotated),
    }


def verify(
    controller: Controller, name: str, evidence: artifact_pb2.SignedEnvelope
) -> artifact_pb2.ArtifactVerdict:
    """Creates an artifact in the controller's domain, and returns its verdict."""
    request = artifact_pb2.CreateArtifactRequest(
        domain=controller.name, artifact_id=name, spec=spec(evidence)
    )
    artifact: artifact_pb2.Artifact = controller.api.CreateArtifact(request).artifact
    return artifact.verdict


def test_summaries_from_before_and_after_a_rotation_are_accepted(
    zone: Controller, summaries: dict[str, artifact_pb2.SignedEnvelope]
) -> None:
    for name, summary in summaries.items():
        assert verify(zone, name, summary).state == VERIFIED, name


def test_a_revocation_invalidates_new_and_already_accepted_summaries(
    fleet: Fleet, zone: Controller, summaries: dict[str, artifact_pb2.SignedEnvelope]
) -> None:
    assert verify(zone, "accepted", summaries["granted"]).state == VERIFIED

    fleet.root.ctl("federation revoke-controller region-control --reason=stolen")
    fleet.advance(seconds=RECONNECT_TIME_S)

    for name, summary in summaries.items():
        assert verify(zone, name, summary).state == UNVERIFIABLE, name
    accepted = artifact_pb2.GetArtifactRequest(name="domains/zone/artifacts/accepted")
    assert zone.api.GetArtifact(accepted).artifact.verdict.state == UNVERIFIABLE
