"""Tests that drift, verification, attention items and rollouts use each component's measured digest."""

import time
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.fleet.assignment.states import StepPhase
from controller.fleet.state_view import timestamp
from federation.events.aspects import ACTUAL_STATE
from souverix.client.software import build_software_rows
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, attention_pb2, drift_pb2, node_pb2, supply_chain_pb2
from tests.unit.controller.features.rollouts.rollout_steps import V2, add_nodes, start_rollout, step_state
from tests.unit.controller.features.supply.artifact_steps import create_artifact, verify_controller
from tests.unit.controller.features.supply.signers import image_spec, signed_envelope, slsa_provenance, trusted_signer
from tests.unit.controller.harness import Controller
from tools.lab.waiting import until

VERIFIED = supply_chain_pb2.COMPONENT_VERDICT_VERIFIED
UNVERIFIED = supply_chain_pb2.COMPONENT_VERDICT_UNVERIFIED
UNKNOWN = supply_chain_pb2.COMPONENT_VERDICT_UNKNOWN

KEY = ec.generate_private_key(ec.SECP256R1())
FACTORY = artifact_pb2.TrustedSigner(
    name="factory",
    public_key_pem=KEY.public_key()
    .public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    .decode(),
    uses=[artifact_pb2.SIGNER_USE_PAYLOAD],
)
OTHER = sha256_digest(b"other")


async def release(root: Controller, component: str, kind: Any = supply_chain_pb2.ARTIFACT_KIND_FILES) -> None:
    """Declares a signed version 2.0. Its content is the component's name."""
    declared = artifact_pb2.ArtifactSpec(
        kind=kind, component=component, version="2.0", digest=sha256_digest(component.encode())
    )
    declared.payload_signature.signature = KEY.sign(component.encode(), ec.ECDSA(hashes.SHA256()))
    await create_artifact(root, declared, component)


def intact(component: str, **changes: Any) -> node_pb2.ComponentState:
    fields: dict[str, Any] = {"version": "2.0", "digest": sha256_digest(component.encode())}
    return node_pb2.ComponentState(name=component, **(fields | changes))


async def report(root: Controller, *components: node_pb2.ComponentState) -> None:
    body = node_pb2.ActualState(
        components=components,
        runtime=node_pb2.RuntimeState(health=node_pb2.RUNTIME_HEALTH_OK),
        report_time=timestamp(time.time_ns() // 1_000_000),
    )
    await root.replica.journal().submit(
        lambda p: p.write("global", "nodes/n1", ACTUAL_STATE, body, principal="node:n1")
    )


async def create_node(root: Controller) -> None:
    """Creates a node that should have version 2.0 of `app` and `modem`."""
    request = node_pb2.CreateNodeRequest(domain="global", node_id="n1", desired_state={"components": V2})
    request.spec.component_type = "app"
    request.desired_state.components["modem"].target_version = "2.0"
    await root.stub.CreateNode(request)


async def twin(root: Controller) -> node_pb2.Node:
    node: node_pb2.Node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node
    return node


async def listed_drift(root: Controller) -> Any:
    return (await root.stub.ListNodes(node_pb2.ListNodesRequest())).nodes[0].drift.state


@pytest.mark.parametrize("changed", ["app", "modem"])
async def test_each_component_is_evaluated_by_its_measured_digest(root: Controller, changed: str) -> None:
    await verify_controller(root, FACTORY)
    await create_node(root)
    for component in ("app", "modem"):
        await release(root, component)
    digest_field = f"components.{changed}.digest"
    cases: list[tuple[dict[str, Any], int, list[str], list[str]]] = [
        ({}, VERIFIED, [], []),
        ({"digest": OTHER}, UNVERIFIED, ["other_content"], []),
        ({"digest": "", "damage": "bin/x is missing"}, UNVERIFIED, ["damaged"], []),
        ({"digest": ""}, UNKNOWN, [], [digest_field]),
    ]
    for changes, verdict, impacts, unknown in cases:
        await report(root, *(intact(c, **changes if c == changed else {}) for c in ("app", "modem")))

        node = await twin(root)
        (shown,) = (component for component in node.supply_chain.components if component.name == changed)
        assert (shown.verdict, shown.signer) == (verdict, "factory" * (verdict == VERIFIED))
        assert changes.get("damage", "") in shown.reason
        assert bool(node.supply_chain.software.signature) == (changed != "app" or not changes)
        drifts: list[Any] = [*node.drift.version_drifts, *node.drift.component_drifts]
        assert ([drift.impact for drift in drifts], [*node.drift.unknown_fields]) == (impacts, unknown)
        assert await listed_drift(root) == node.drift.state
        reply = await root.stub.ListUnverifiedNodes(artifact_pb2.ListUnverifiedNodesRequest())
        counts = reply.verified_count, reply.unverified_count, reply.unknown_count
        assert counts == tuple(int(verdict == candidate) for candidate in (VERIFIED, UNVERIFIED, UNKNOWN))
        assert [(n.component, n.verdict) for n in reply.nodes] == [(changed, verdict)] * bool(changes)


async def test_a_component_that_cannot_be_inspected_leaves_its_node_unknown(root: Controller) -> None:
    await verify_controller(root, FACTORY)
    await create_node(root)
    await release(root, "app")
    silent = node_pb2.ComponentState(name="modem", health=node_pb2.RUNTIME_HEALTH_UNKNOWN)
    await report(root, intact("app"), silent)
    reply = await root.stub.ListUnverifiedNodes(artifact_pb2.ListUnverifiedNodesRequest())
    assert (reply.unknown_count, reply.nodes[0].component) == (1, "modem")


async def test_a_release_that_is_declared_later_shows_drift_and_needs_attention(root: Controller) -> None:
    await verify_controller(root, FACTORY, enforcement=artifact_pb2.ENFORCEMENT_MODE_WARN)
    await create_node(root)
    await release(root, "app")
    await report(root, intact("app"), intact("modem", digest=OTHER))
    assert await listed_drift(root) == drift_pb2.DRIFT_STATE_IN_SPEC

    await release(root, "modem")

    assert await listed_drift(root) == drift_pb2.DRIFT_STATE_DRIFTING
    kinds = [attention_pb2.ATTENTION_KIND_SUPPLY_CHAIN_VIOLATION]

    async def is_raised() -> bool:
        request = attention_pb2.ListAttentionItemsRequest(kinds=kinds)
        return f"modem: the installed digest {OTHER} does not match" in str(await root.stub.ListAttentionItems(request))

    await until(is_raised, "the item")


async def test_twin_shows_system_containers_firmware_and_only_genuine_provenance(
    root: Controller, builder: CryptoSigner
) -> None:
    await verify_controller(root, FACTORY, trusted_signer(builder, artifact_pb2.SIGNER_USE_PROVENANCE))
    await create_node(root)
    image = image_spec(signed_envelope(builder, slsa_provenance()))
    await create_artifact(root, image)
    await release(root, "app", supply_chain_pb2.ARTIFACT_KIND_OS_IMAGE)
    await release(root, "modem", supply_chain_pb2.ARTIFACT_KIND_FIRMWARE)
    container = intact(image.component, version=image.version, digest=image.digest)
    await report(root, intact("app"), intact("modem"), container)

    node = await twin(root)

    assert [(row.kind, row.verdict, row.origin) for row in build_software_rows(node)] == [
        ("os image", "VERIFIED", "signed by factory"),
        ("firmware", "VERIFIED", "signed by factory"),
        ("container image", "VERIFIED", "signed by build-system, provenance by build-system"),
    ]
    software = node.supply_chain.software
    assert (software.os_image.version, software.os_image.provenance) == ("2.0", "")
    assert software.container.provenance == "signed-by-build-system"

    # The tag was moved, and the node has pulled another image.
    container.digest = OTHER
    await report(root, intact("app"), container)
    node = await twin(root)
    assert not node.supply_chain.software.HasField("container")
    assert node.supply_chain.components[1].verdict == UNKNOWN


async def test_rollout_does_not_succeed_with_different_content(root: Controller) -> None:
    await release(root, "app")
    await add_nodes(root, "n1")
    await report(root, intact("app", digest=OTHER))
    await start_rollout(root, target=V2)
    await until(lambda: step_state(root, "n1") is not None)
    await root.clock.advance(seconds=30)
    assert step_state(root, "n1") is StepPhase.UPDATING
    await report(root, intact("app"))
    await until(lambda: step_state(root, "n1") is StepPhase.SUCCEEDED)
