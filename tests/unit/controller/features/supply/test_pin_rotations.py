"""Tests that controllers forward pin rotations and check release statements against their artifacts."""

import grpc
import pytest

from controller.fleet.supply.pin_rotations import collect_pin_rotations
from souverix.v1 import artifact_pb2
from tests.support.builders.signers import Signer, pins_text, rotation
from tests.unit.controller.features.supply.artifact_steps import VERIFIED, create_artifact, verify_controller
from tests.unit.controller.features.supply.signers import image_spec
from tests.unit.controller.harness import Controller

OWNER = Signer("owner")


async def test_rotations_do_not_affect_verdicts_and_are_not_removed_implicitly(root: Controller) -> None:
    before = await verify_controller(root)
    document = rotation(pins_text(OWNER.pinned("app"), generation=2), [OWNER])
    published = await verify_controller(root, pin_rotations=[document])
    assert published.trust_digest == before.trust_digest
    with pytest.raises(grpc.aio.AioRpcError, match=r"pin_rotations\[0\] is invalid"):
        await verify_controller(root, pin_rotations=[b"{}"])
    await verify_controller(root, closed=True)
    assert collect_pin_rotations(root.replica.state, "global")[0].documents == [document]
    removal = artifact_pb2.UpdateSupplyPolicyRequest(
        policy={"name": published.name}, update_mask={"paths": ["spec.pin_rotations"]}
    )
    assert not (await root.stub.UpdateSupplyPolicy(removal)).policy.spec.pin_rotations


@pytest.mark.parametrize("is_other", [False, True])
async def test_a_statement_about_another_version_fails_the_artifact(root: Controller, is_other: bool) -> None:
    uses = [artifact_pb2.SIGNER_USE_PAYLOAD]
    await verify_controller(root, artifact_pb2.TrustedSigner(name="owner", public_key_pem=OWNER.public_pem, uses=uses))
    declared = image_spec()
    version = "0.1" if is_other else declared.version
    declared.envelopes.add(document=OWNER.statement(declared.digest, version, 1, declared.component))
    expected = artifact_pb2.VERIFICATION_STATE_FAILED if is_other else VERIFIED
    assert (await create_artifact(root, declared)).verdict.state == expected
