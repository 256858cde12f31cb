"""Tests the supply policy's admission gate, and the reporting of nodes that run unverified software."""

import asyncio
import hashlib
import time
from typing import Any

import grpc
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.fleet.dispatch.desired_state import DesiredStates
from controller.fleet.supply.trust import effective_policy, trust_digest
from federation.events.aspects import ACTUAL_STATE, ARTIFACT, ARTIFACT_VERDICT, EXISTENCE, INVENTORY, SUPPLY_POLICY
from federation.events.identifiers import Aspect
from souverix.internal.v1 import records_pb2
from souverix.v1 import (
    artifact_pb2,
    attention_pb2,
    authority_pb2,
    node_pb2,
    observation_pb2,
    policy_pb2,
    supply_chain_pb2,
)
from tests.unit.controller.features.rollouts.rollout_steps import start_rollout
from tests.unit.controller.features.supply.artifact_steps import NAME, VERIFIED, create_artifact, verify_controller
from tests.unit.controller.features.supply.signers import (
    DAY_MS,
    PAYLOAD,
    FactoryCa,
    der_chain,
    image_spec,
    signed_envelope,
    slsa_provenance,
    trusted_signer,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, replicate_log, serve_zone
from tools.lab.waiting import DEADLINE_S

REMPART = "souverix-rempart"


def desired_version(version: str, component: str = REMPART) -> node_pb2.DesiredState:
    return node_pb2.DesiredState(components={component: node_pb2.ComponentSpec(target_version=version)})


async def create_node(root: Controller, node: str, version: str = "", component: str = REMPART) -> Any:
    request = node_pb2.CreateNodeRequest(domain="global", node_id=node)
    if version:
        request.desired_state.CopyFrom(desired_version(version, component))
    return await root.stub.CreateNode(request)


async def desire(root: Controller, node: str, version: str) -> Any:
    request = node_pb2.UpdateNodeRequest(
        node=node_pb2.Node(name=f"nodes/{node}", desired_state=desired_version(version))
    )
    return await root.stub.UpdateNode(request)


async def effective_of(root: Controller, node: str) -> node_pb2.EffectiveDesiredState:
    reply = await root.stub.GetNode(node_pb2.GetNodeRequest(name=f"nodes/{node}"))
    effective: node_pb2.EffectiveDesiredState = reply.node.effective_desired_state
    return effective


async def test_closed_gate_admits_verified_versions_only(root: Controller, builder: CryptoSigner) -> None:
    entry = trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE)
    await verify_controller(root, entry, enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    await create_artifact(root, image_spec(signed_envelope(builder, slsa_provenance())))
    unsigned = image_spec()
    unsigned.version = "1.4.8"
    await create_artifact(root, unsigned, "rempart-1-4-8")
    await create_node(root, "n1")

    for version in ("1.4.7", "souverix-rempart-1.4.7"):
        await desire(root, "n1", version)
        effective = await effective_of(root, "n1")
        assert effective.desired_state.components[REMPART].target_version == version
        assert not effective.held_back
    for call, words in (
        (desire(root, "n1", "1.4.8"), "UNSIGNED"),
        (desire(root, "n1", "9.9"), "no artifact is registered for"),
        (create_node(root, "n2", "9.9"), "no artifact is registered for"),
        (create_node(root, "n2", "1.4.7", "souverix-coeur"), "no artifact is registered for"),
    ):
        error = await expect_rpc_error(call)
        assert (error.code, error.info.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "VERSION_NOT_VERIFIED")
        assert words in error.message
    policy = policy_pb2.CreatePolicyRequest(
        domain="global", policy_id="p1", spec=policy_pb2.PolicySpec(components=desired_version("9.9").components)
    )
    error = await expect_rpc_error(root.stub.CreatePolicy(policy))
    assert error.info.reason == "VERSION_NOT_VERIFIED"
    policy.spec.components[REMPART].target_version = "1.4.7"
    policy.spec.components["agent"].target_version = "1.4.7"
    error = await expect_rpc_error(root.stub.CreatePolicy(policy))
    assert error.info.reason == "VERSION_NOT_VERIFIED"
    batch = node_pb2.BatchUpdateNodesRequest(
        items=[{"node": {"name": "nodes/n1", "desired_state": desired_version("9.9")}}]
    )
    statuses = (await root.stub.BatchUpdateNodes(batch)).results
    assert "no artifact is registered for" in statuses[0].status.message


async def test_closed_gate_rejects_a_rollout_of_an_unverified_version(root: Controller, builder: CryptoSigner) -> None:
    entry = trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE)
    await verify_controller(root, entry, enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    error = await expect_rpc_error(start_rollout(root, target=desired_version("6.6").components))
    assert error.info.reason == "VERSION_NOT_VERIFIED"


@pytest.mark.parametrize("mode", [artifact_pb2.ENFORCEMENT_MODE_OFF, artifact_pb2.ENFORCEMENT_MODE_WARN])
async def test_open_gate_admits_everything(root: Controller, mode: artifact_pb2.EnforcementMode) -> None:
    await verify_controller(root, enforcement=mode)
    await create_node(root, "n1", "9.9")
    assert (await effective_of(root, "n1")).desired_state.components[REMPART].target_version == "9.9"


async def test_version_that_bypassed_admission_is_blocked_where_it_would_take_effect(
    root: Controller, builder: CryptoSigner
) -> None:
    def delivered_components() -> set[str]:
        return set(DesiredStates(root.replica.state).resolve_spec("global", "n1").components)

    await create_node(root, "n1", "9.9")
    change = node_pb2.Node(name="nodes/n1")
    change.desired_state.components["agent"].target_version = "8.8"
    await root.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=change))
    entry = trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE)
    await verify_controller(root, entry, enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)

    effective = await effective_of(root, "n1")

    assert effective.desired_state.components[REMPART].target_version == "9.9"
    assert not delivered_components()
    assert [(h.component, h.version, h.declared_by) for h in effective.held_back] == [
        ("agent", "8.8", "nodes/n1"),
        (REMPART, "9.9", "nodes/n1"),
    ]

    declared = image_spec(signed_envelope(builder, slsa_provenance()))
    declared.version = "9.9"
    await create_artifact(root, declared)
    assert delivered_components() == {REMPART}

    await verify_controller(root, enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    effective = await effective_of(root, "n1")
    assert not delivered_components()
    assert "must be verified again" in effective.held_back[1].reason or "UNVERIFIABLE" in (
        effective.held_back[1].reason
    )


async def test_disconnected_zone_uses_the_verdicts_of_its_region(tmp_path: Any, builder: CryptoSigner) -> None:
    autonomy = authority_pb2.Autonomy(can_operate_isolated=True, can_modify_policies=True, can_deploy_versions=True)
    async with serve_zone(tmp_path / "zone", autonomy, "edge-a1-control") as (zone, parent):
        believed = artifact_pb2.SupplyPolicySpec(
            enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE,
            signers=[trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE)],
        )
        declared = image_spec(signed_envelope(builder, slsa_provenance()))
        digest = "sha256:" + hashlib.sha256(declared.SerializeToString(deterministic=True)).hexdigest()

        def write(aspect: Aspect, subject: str, body: Any) -> None:
            parent.submit(lambda p: p.write("global", subject, aspect, body, principal="user:t"))

        write(SUPPLY_POLICY, "domains/global", believed)
        write(EXISTENCE, "artifacts/r", records_pb2.Existence(exists=True))
        write(ARTIFACT, "artifacts/r", declared)
        await replicate_log(parent, zone)
        request = node_pb2.CreateNodeRequest(domain="edge-a1", node_id="n1", spec=node_pb2.NodeSpec())
        request.desired_state.CopyFrom(desired_version("1.4.7"))
        error = await expect_rpc_error(zone.stub.CreateNode(request))
        assert (error.info.reason, "has not been verified yet" in error.message) == ("VERSION_NOT_VERIFIED", True)

        verdict = artifact_pb2.ArtifactVerdict(
            state=VERIFIED,
            fulfilled=[artifact_pb2.REQUIREMENT_SIGNATURE],
            spec_digest=digest,
            trust_digest=trust_digest(effective_policy(parent.state, "global")),
        )
        write(ARTIFACT_VERDICT, "artifacts/r", verdict)
        await replicate_log(parent, zone)
        await zone.stub.CreateNode(request)

        stricter = artifact_pb2.SupplyPolicySpec(requirements=[artifact_pb2.REQUIREMENT_SBOM])
        await zone.stub.UpdateSupplyPolicy(
            artifact_pb2.UpdateSupplyPolicyRequest(policy={"name": "domains/edge-a1/supply-policy", "spec": stricter})
        )
        node = (await zone.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node
        assert "is not VERIFIED under the supply policy of edge-a1" in node.effective_desired_state.held_back[0].reason


async def run_version(root: Controller, node: str, version: str) -> None:
    body = node_pb2.ActualState()
    body.components.add(name=image_spec().component, version=version, digest=image_spec().digest)
    await root.replica.journal().submit(
        lambda p: p.write("global", f"nodes/{node}", ACTUAL_STATE, body, principal="node:n")
    )


async def violations(root: Controller) -> list[Any]:
    request = attention_pb2.ListAttentionItemsRequest(kinds=[attention_pb2.ATTENTION_KIND_SUPPLY_CHAIN_VIOLATION])
    return list((await root.stub.ListAttentionItems(request)).items)


async def test_nodes_running_unverified_software_are_listed_and_raise_items(
    root: Controller, builder: CryptoSigner
) -> None:
    entry = trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE)
    await verify_controller(root, entry)
    await create_artifact(root, image_spec(signed_envelope(builder, slsa_provenance())))
    for node, version in (("good", "1.4.7"), ("bad", "1.4.8"), ("mute", "")):
        await create_node(root, node, component=image_spec().component)
        if version:
            await run_version(root, node, version)

    reply = await root.stub.ListUnverifiedNodes(artifact_pb2.ListUnverifiedNodesRequest())

    assert [(n.node, n.version, n.artifact) for n in reply.nodes] == [("bad", "1.4.8", "")]
    assert (reply.node_count, reply.verified_count, reply.unknown_count) == (3, 1, 1)
    assert await violations(root) == []
    good = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/good"))).node
    assert good.supply_chain.software.artifact == NAME
    assert good.supply_chain.software.container.provenance == "signed-by-build-system"

    await verify_controller(root, entry, enforcement=artifact_pb2.ENFORCEMENT_MODE_WARN)
    async with asyncio.timeout(DEADLINE_S):
        while not (items := await violations(root)):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert [item.resource for item in items] == ["nodes/bad"]

    await verify_controller(root, entry)
    async with asyncio.timeout(DEADLINE_S):
        while await violations(root):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_firmware_is_shown_with_its_signature_chain(root: Controller) -> None:
    now_ms = int(time.time() * 1000)
    factory = FactoryCa("factory-ca", now_ms=now_ms)
    key = ec.generate_private_key(ec.SECP256R1())
    leaf = factory.issue("line-1", key.public_key(), until_ms=now_ms + DAY_MS)
    believed = artifact_pb2.TrustedSigner(
        name="factory-ca", root_certificate_pem=factory.pem, uses=[artifact_pb2.SIGNER_USE_PAYLOAD]
    )
    await verify_controller(root, believed)
    firmware = image_spec(
        payload_signature=artifact_pb2.PayloadSignature(
            signature=key.sign(PAYLOAD, ec.ECDSA(hashes.SHA256())), certificates=der_chain(leaf)
        )
    )
    firmware.kind = supply_chain_pb2.ARTIFACT_KIND_FIRMWARE
    firmware.component, firmware.version = "gw-100", "2.1.3"
    artifact = await create_artifact(root, firmware)
    assert artifact.verdict.state == VERIFIED
    hardware = supply_chain_pb2.HardwareIdentity(model="gw-100", firmware_baseline="2.1.0")
    await root.stub.CreateNode(
        node_pb2.CreateNodeRequest(domain="global", node_id="n1", spec=node_pb2.NodeSpec(hardware=hardware))
    )
    seen = observation_pb2.Inventory(firmware_version="2.1.3")
    await root.replica.journal().submit(lambda p: p.write("global", "nodes/n1", INVENTORY, seen, principal="node:n1"))

    node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node

    shown = node.supply_chain.firmware
    assert (shown.version, shown.baseline_version) == ("2.1.3", "2.1.0")
    assert (shown.artifact, shown.provenance, shown.provenance_ref) == (NAME, "", "")
    assert [certificate.subject for certificate in shown.signature_chain] == ["CN=line-1"]

    believed.root_certificate_pem = FactoryCa("other-ca", now_ms=now_ms).pem
    await verify_controller(root, believed)
    node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node
    assert shown.signature
    assert not node.supply_chain.firmware.signature, "nobody trusts its signer any more"
