"""Tests that a version permanently identifies one release, resolved in the domain that declares the version."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controller.app import FEATURES
from controller.fleet.dispatch.desired_state import DesiredStates
from controller.fleet.supply.platforms import build_platform_list
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.releases import MAX_SIGNATURES_BYTES, find_release_by_digest
from federation.events.aspects import ACTUAL_STATE, ARTIFACT, EXISTENCE, INVENTORY, NODE_SPEC, RELEASE_CLAIM
from federation.events.identifiers import Key
from souverix.agent.v1 import action_pb2
from souverix.internal.v1 import records_pb2
from souverix.trust.documents import sha256_digest
from souverix.v1 import (
    artifact_pb2,
    attention_pb2,
    conflict_pb2,
    domain_pb2,
    node_pb2,
    observation_pb2,
    payload_pb2,
    policy_pb2,
)
from tests.support.builders.components import app
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_root
from tests.unit.controller.unlinked_federation import run_unlinked_federation
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

A, B, C = (sha256_digest(content) for content in (b"a", b"b", b"c"))
FOR_EVER = "releases are immutable"
V2 = node_pb2.DesiredState(components=app("2.0"))


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    """The zones "za" and "zb" have a node each, with their name, that runs the component "app"."""
    async with serve_root(tmp_path) as controller:
        for zone in ("za", "zb"):
            await controller.stub.CreateDomain(
                domain_pb2.CreateDomainRequest(domain_id=zone, spec={"parent": "global"})
            )
            await add_node(controller, zone, zone)
        yield controller


async def add_node(at: Controller, domain: str, node: str, model: str = "") -> None:
    spec = node_pb2.NodeSpec(component_type="app", hardware={"model": model} if model else None)
    await at.stub.CreateNode(node_pb2.CreateNodeRequest(domain=domain, node_id=node, spec=spec))


def release(digest: str, **fields: Any) -> artifact_pb2.ArtifactSpec:
    given: dict[str, Any] = {"kind": "ARTIFACT_KIND_FILES", "component": "app", "version": "2.0", **fields}
    return artifact_pb2.ArtifactSpec(digest=digest, **given)


def files(*contents: tuple[str, str, str]) -> artifact_pb2.ArtifactSpec:
    spec = release("")
    for architecture, model, digest in contents:
        spec.platforms.add(platform={"architecture": architecture, "hardware_model": model}, digest=digest)
    spec.digest = sha256_digest(build_platform_list(spec).encode())
    return spec


def image(*architectures: str, image_id: str = C) -> artifact_pb2.ArtifactSpec:
    spec, payloads = release(A), [{"digest": digest, "size_bytes": 1} for digest in (A, B, image_id)]
    for architecture in architectures:
        spec.platforms.add(platform={"architecture": architecture}, digest=B, image_id=image_id, payloads=payloads)
    return spec


def name_of(short: str) -> str:
    return "domains/{}/artifacts/{}".format(*short.split("/"))


async def create(at: Controller, name: str, spec: artifact_pb2.ArtifactSpec) -> None:
    domain, id_ = name.split("/")
    await at.stub.CreateArtifact(artifact_pb2.CreateArtifactRequest(domain=domain, artifact_id=id_, spec=spec))


async def edit(at: Controller, name: str, spec: artifact_pb2.ArtifactSpec) -> None:
    request = artifact_pb2.UpdateArtifactRequest(
        artifact={"name": name_of(name), "spec": spec}, update_mask={"paths": ["spec"]}
    )
    await at.stub.UpdateArtifact(request)


async def delete(at: Controller, name: str, *, force: bool = False) -> None:
    await at.stub.DeleteArtifact(artifact_pb2.DeleteArtifactRequest(name=name_of(name), force=force))


async def write_unchecked(at: Controller, name: str, spec: artifact_pb2.ArtifactSpec) -> None:
    domain, id_ = name.split("/")
    await at.write(Key(domain, f"artifacts/{id_}", EXISTENCE), records_pb2.Existence(exists=True))
    await at.write(Key(domain, f"artifacts/{id_}", ARTIFACT), spec)


async def policy(at: Controller, domain: str) -> None:
    request = policy_pb2.CreatePolicyRequest(domain=domain, policy_id="p", spec={"components": app("2.0")})
    await at.stub.CreatePolicy(request)


async def machine(at: Controller, node: str, architecture: str, domain: str = "za") -> None:
    await at.write(Key(domain, f"nodes/{node}", INVENTORY), observation_pb2.Inventory(architecture=architecture))


def resolve_app(at: Controller, node: str, domain: str = "") -> action_pb2.ResolvedComponent:
    return DesiredStates(at.state).resolve_spec(domain or node, node).components["app"]


async def held_back(at: Controller, node: str) -> str:
    twin = (await at.stub.GetNode(node_pb2.GetNodeRequest(name=f"nodes/{node}"))).node
    return "; ".join(held_back.reason for held_back in twin.effective_desired_state.held_back)


async def attention_for(at: Controller, *artifacts: str) -> None:
    """Waits until the attention queue says that exactly these artifacts are held back."""
    kind = attention_pb2.ATTENTION_KIND_ARTIFACT_HELD_BACK

    async def is_shown() -> bool:
        request = attention_pb2.ListAttentionItemsRequest(kinds=[kind])
        items = (await at.stub.ListAttentionItems(request)).items
        return tuple(f"{item.domain}/{item.resource}" for item in items) == artifacts

    await until(is_shown, f"items for {artifacts}")


async def why(call: Any) -> str:
    return (await expect_rpc_error(call)).message


async def test_no_write_can_change_the_content_of_a_version(root: Controller) -> None:
    await create(root, "global/app", release(A))
    for name in ("global/a", "za/app"):
        assert FOR_EVER in await why(create(root, name, release(B)))
    assert FOR_EVER in await why(create(root, "global/joined", release(B, version="app-2.0")))
    for changed in (release(B), release(A, version="2.1"), release(A, component="other")):
        assert "are immutable; create a new artifact" in await why(edit(root, "global/app", changed))
    await edit(root, "global/app", release(A, labels={"tested": "yes"}))
    await delete(root, "global/app")
    await create(root, "global/app", release(B, version="3.0"))
    assert FOR_EVER in await why(create(root, "global/again", release(B)))
    await create(root, "global/again", release(A))


async def test_sibling_releases_never_collide_and_an_ancestor_blocks_only_mismatches(root: Controller) -> None:
    for zone, digest in (("za", A), ("zb", B)):
        await create(root, f"{zone}/app", release(digest))
        await policy(root, zone)
    assert (resolve_app(root, "za").payload_digest, resolve_app(root, "zb").payload_digest) == (A, B)

    await create(root, "global/app", release(B))
    assert (resolve_app(root, "za").payload_digest, resolve_app(root, "zb").payload_digest) == ("", B)
    assert "domains/za/artifacts/app" in await held_back(root, "za") == resolve_app(root, "za").release.rejection
    listed = (await root.stub.ListArtifacts(artifact_pb2.ListArtifactsRequest())).artifacts
    assert [entry.domain for entry in listed if entry.held_back] == ["za"]

    await attention_for(root, "za/artifacts/app")

    await delete(root, "za/app", force=True)
    assert (resolve_app(root, "za").payload_digest, await held_back(root, "za")) == (B, "")
    await attention_for(root)


async def test_upstream_declaration_never_resolves_to_zone_content(root: Controller) -> None:
    await create(root, "za/app", release(A))
    await policy(root, "global")
    assert (resolve_app(root, "za").target_version, resolve_app(root, "za").payload_digest) == ("2.0", "")
    await create(root, "global/app", release(B))
    assert resolve_app(root, "za").payload_digest == B


@pytest.mark.parametrize("other_id", ["app", "a"])
async def test_all_controllers_choose_the_same_of_two_concurrent_releases(tmp_path: Path, other_id: str) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        federation.features = FEATURES
        root = await federation.start_root()
        zone = await federation.start_below(root, "za-control", "za")
        await root.receive_from(zone)
        await add_node(zone, "za", "za")
        await policy(zone, "za")
        await create(zone, "za/app", release(A))
        subject = next(zone.state.iter_subjects("za", "releases"))
        for key, body in (
            (Key("za", f"artifacts/{other_id}", EXISTENCE), records_pb2.Existence(exists=True)),
            (Key("za", f"artifacts/{other_id}", ARTIFACT), release(B)),
            (Key("za", subject, RELEASE_CLAIM), records_pb2.ReleaseClaim(component="app", version="2.0", digest=B)),
        ):
            await root.write(key, body, unconfirmed=True)
        await zone.receive_from(root)
        await root.receive_from(zone)
        assert all(B in resolve_app(controller, "za").release.rejection for controller in (root, zone))

        if other_id == "app":
            conflicts = zone.state.conflicts
            conflict = conflicts.open_keys[Key("za", "artifacts/app", ARTIFACT)]
            await until(lambda: conflict in conflicts.recorded, "the record")
            restore = conflict_pb2.RestoreConflictValueRequest(name=f"conflicts/{conflict}", controller=root.name)
            assert FOR_EVER in await why(zone.stub.RestoreConflictValue(restore))
            restore.controller = zone.name
            await zone.stub.RestoreConflictValue(restore)
        else:
            await delete(zone, f"za/{other_id}", force=True)
        await root.receive_from(zone)
        assert [resolve_app(controller, "za").payload_digest for controller in (root, zone)] == [A, A]


async def test_first_reported_model_is_used_unless_one_is_registered(root: Controller) -> None:
    await create(root, "global/app", files(("arm64", "", B), ("arm64", "gw-100", C)))
    await policy(root, "global")
    inventory = INVENTORY.message(architecture="aarch64", first_hardware={"model": "gw-100"})
    for node, registered, digest in (("gw", "", C), ("pi", "pi-5", B)):
        await add_node(root, "za", node, registered)
        await machine(root, node, "aarch64")
        await root.write(Key("za", f"nodes/{node}", INVENTORY), inventory)
        assert resolve_app(root, node, "za").payload_digest == digest


async def test_replacement_hardware_does_not_get_the_content_of_the_old_model(root: Controller) -> None:
    await create(root, "global/app", files(("arm64", "", B), ("arm64", "gw-100", C)))
    await policy(root, "global")
    await add_node(root, "za", "gw", "")
    await machine(root, "gw", "aarch64")
    first = {"serial": "old", "model": "gw-100"}
    inventory = INVENTORY.message(architecture="aarch64", first_hardware=first)
    await root.write(Key("za", "nodes/gw", INVENTORY), inventory)
    for serial, digest in (("old", C), ("none", C), ("new", B)):
        spec = NODE_SPEC.read(root.replica.state, "za", "nodes/gw")
        assert spec is not None
        spec.hardware.serial = serial
        await root.write(Key("za", "nodes/gw", NODE_SPEC), spec)
        assert resolve_app(root, "gw", "za").payload_digest == digest, serial


async def test_node_gets_the_content_for_its_platform_or_an_error(root: Controller) -> None:
    spec = files(("amd64", "", A), ("arm64", "", B), ("arm64", "gw-100", C))
    await create(root, "global/app", spec)
    await policy(root, "global")
    assert "has not reported its architecture" in await held_back(root, "za")
    for node, architecture, model, digest in (
        ("pc", "x86_64", "gw-100", A),
        ("pi", "aarch64", "pi-5", B),
        ("gw", "aarch64", "gw-100", C),
        ("odd", "riscv64", "", ""),
    ):
        await add_node(root, "za", node, model)
        await machine(root, node, architecture)
        assert resolve_app(root, node, "za").payload_digest == digest
    assert "supports only amd64, arm64, arm64/gw-100, but this node is riscv64" in await held_back(root, "odd")
    assert sha256_digest(resolve_app(root, "pi", "za").release.platform_list.encode()) == spec.digest
    found = find_release_by_digest(SupplyPolicyEvaluator(root.state, 0), "za", "app", C)
    assert found is not None
    assert (found.artifact, found.installed_digest) == (name_of("global/app"), C)
    assert find_release_by_digest(SupplyPolicyEvaluator(root.state, 0), "za", "app", spec.digest) is None


async def test_platform_list_must_match_the_digest(root: Controller) -> None:
    swapped = files(("amd64", "", A))
    swapped.platforms[0].digest = B
    for spec, words in (
        (swapped, "must be the digest of the platform list"),
        (files(("x86_64", "", A)), "must be an OCI architecture name"),
        (files(("amd64", "", A), ("amd64", "", B)), "duplicates platform"),
    ):
        assert words in await why(create(root, "global/app", spec))
    await create(root, "global/app", image("amd64"))
    await edit(root, "global/app", image("amd64", "arm64"))
    assert "are immutable; create a new artifact" in await why(edit(root, "global/app", image("amd64")))
    for copy in (image("amd64", image_id=sha256_digest(b"d")), release(A)):
        assert "different platform contents" in await why(create(root, "za/app", copy))


async def test_a_node_gets_the_smallest_signatures_that_fit(root: Controller) -> None:
    large = bytes(MAX_SIGNATURES_BYTES)
    await write_unchecked(root, "global/app", release(A, envelopes=[{"document": large}, {"document": b"1"}]))
    await write_unchecked(root, "za/copy", release(A, envelopes=[{"document": b"22"}]))
    await policy(root, "global")
    assert resolve_app(root, "za").release.signatures == [b"1", b"22"]


async def test_deleting_declared_or_running_content_requires_force(root: Controller) -> None:
    await root.stub.UploadPayload(iter([payload_pb2.UploadPayloadRequest(digest=A, size_bytes=1, data=b"a")]))
    deletion = payload_pb2.DeletePayloadRequest(digest=A)
    await create(root, "global/app", release(A))
    assert "artifacts/app references it" in await why(root.stub.DeletePayload(deletion))
    report = node_pb2.ActualState(components=[{"name": "app", "version": "2.0"}])
    await root.write(Key("zb", "nodes/zb", ACTUAL_STATE), report)
    assert "nodes/zb runs version 2.0" in await why(delete(root, "global/app"))
    await root.stub.UpdateNode(node_pb2.UpdateNodeRequest(node={"name": "nodes/za", "desired_state": V2}))
    assert "nodes/za has desired version" in await why(delete(root, "global/app"))
    await policy(root, "zb")
    assert "policies/p declares" in await why(delete(root, "global/app"))

    await create(root, "global/copy", release(A))
    await delete(root, "global/app")
    await delete(root, "global/copy", force=True)
    assert "policies/p declares" in await why(root.stub.DeletePayload(deletion))
    deletion.force = True
    await root.stub.DeletePayload(deletion)
