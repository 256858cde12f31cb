"""The signed content of one version is not VERIFIED as another."""

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from controller.fleet.supply.platforms import build_platform_list
from federation.events.aspects import ACTUAL_STATE
from federation.events.identifiers import Key
from souverix.client.software import build_software_rows
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.envelopes import PAYLOAD_TYPE
from souverix.trust.evidence.release_statements import ReleaseStatement, sign_envelope, sign_release
from souverix.v1 import artifact_pb2, node_pb2
from tests.support.builders.components import app
from tests.unit.cli.scripted import ctl
from tests.unit.controller.features.supply.artifact_steps import (
    UNVERIFIABLE,
    VERIFIED,
    create_artifact,
    verify_controller,
)
from tests.unit.controller.features.supply.signers import (
    DIGEST,
    PAYLOAD,
    encode_public_key,
    image_spec,
    in_toto_statement,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error

ENFORCE = artifact_pb2.ENFORCEMENT_MODE_ENFORCE
KEY = ec.generate_private_key(ec.SECP256R1())
SIGNER = artifact_pb2.TrustedSigner(
    name="release", public_key_pem=encode_public_key(KEY.public_key()), uses=[artifact_pb2.SIGNER_USE_PAYLOAD]
)


def declared_as(version: str, stated_as: str = "") -> artifact_pb2.ArtifactSpec:
    """The same content with a signature of its digest, and perhaps with a statement about its version."""
    declared = image_spec(payload_signature={"signature": KEY.sign(PAYLOAD, ec.ECDSA(hashes.SHA256()))})
    declared.version = version
    if stated_as:
        statement = ReleaseStatement(component=declared.component, version=stated_as, counter=1)
        declared.envelopes.add(document=sign_release(statement, declared.digest, KEY))
    return declared


async def test_digest_signature_applies_only_to_the_first_version(root: Controller) -> None:
    await verify_controller(root, SIGNER, enforcement=ENFORCE)
    old = await create_artifact(root, declared_as("1.0"), "app")
    assert old.verdict.state == VERIFIED
    await root.stub.DeleteArtifact(artifact_pb2.DeleteArtifactRequest(name=old.name))

    verdict = (await create_artifact(root, declared_as("9.0"), "app")).verdict

    assert (verdict.state, verdict.findings[-1].reason) == (UNVERIFIABLE, "VERSION_NOT_SIGNED")
    assert not verdict.summary
    node = node_pb2.CreateNodeRequest(domain="global", node_id="n1", desired_state={"components": app("9.0")})
    assert (await expect_rpc_error(root.stub.CreateNode(node))).info.reason == "VERSION_NOT_VERIFIED"
    assert (await create_artifact(root, declared_as("1.0.0", "1.0.0"), "renamed")).verdict.state == VERIFIED


async def test_a_policy_can_require_that_the_version_is_signed(root: Controller) -> None:
    await verify_controller(root, SIGNER, requirements=[artifact_pb2.REQUIREMENT_VERSION])
    for name, declared, state in (
        ("bare", declared_as("9.0"), UNVERIFIABLE),
        ("other", declared_as("8.0", "1.0"), artifact_pb2.VERIFICATION_STATE_FAILED),
        ("true", declared_as("1.0", "1.0"), VERIFIED),
    ):
        assert (await create_artifact(root, declared, name)).verdict.state == state


async def test_verdict_twin_and_list_show_when_only_the_content_is_signed(root: Controller) -> None:
    await verify_controller(root, SIGNER)
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(domain="global", node_id="n1"))
    for version, stated_as in (("9.0", ""), ("1.0", "1.0")):
        artifact = await create_artifact(root, declared_as(version, stated_as), f"v{version[0]}")
        installed = node_pb2.ComponentState(name=artifact.spec.component, version=version, digest=artifact.spec.digest)
        await root.write(Key("global", "nodes/n1", ACTUAL_STATE), node_pb2.ActualState(components=[installed]))
        (row,) = build_software_rows((await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node)
        assert (artifact.verdict.state, row.verdict) == (VERIFIED, "VERIFIED")
        for text in (artifact.verdict.findings[-1].message, row.reason):
            assert ("REQUIREMENT_VERSION" in text) == (not stated_as)
        table = await ctl("get", "artifacts", "--component-version", version, "--server", root.address)
        assert ("version not signed" in table.out) == (not stated_as)


async def test_a_summary_proves_only_the_version_that_was_verified(root: Controller) -> None:
    await verify_controller(root, SIGNER, requirements=[artifact_pb2.REQUIREMENT_VERSION])
    declared = declared_as("1.0", "1.0")
    declared.purl = "pkg:generic/app@1.0"
    summary = (await create_artifact(root, declared, "old")).verdict.summary
    declared.ClearField("payload_signature")
    declared.envelopes[0].document = summary
    for version, state in (("1.0", VERIFIED), ("9.0", UNVERIFIABLE)):
        declared.version = version
        assert (await create_artifact(root, declared, f"v{version[0]}")).verdict.state == state


async def test_signed_file_cannot_be_reused_as_a_platform_file_of_another_version(root: Controller) -> None:
    await verify_controller(root, SIGNER)
    old = await create_artifact(root, declared_as("1.0"), "old")
    wrapped = image_spec(platforms=[{"platform": {"architecture": "amd64"}, "digest": old.spec.digest}])
    wrapped.version, wrapped.digest = "9.0", sha256_digest(build_platform_list(wrapped).encode())
    signed = in_toto_statement("https://example.org/tested", {}, DIGEST)
    wrapped.envelopes.add(document=sign_envelope(PAYLOAD_TYPE, signed, KEY))
    verdict = (await create_artifact(root, wrapped, "wrapped")).verdict
    assert (verdict.state, verdict.findings[-1].reason) == (UNVERIFIABLE, "VERSION_NOT_SIGNED")
