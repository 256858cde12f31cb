"""A plan says which nodes would restart a component. The real renderer compares the files."""

import gzip
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.features.policies import effects, restarts
from federation.events.aspects import ACTUAL_STATE
from souverix.client.rollouts import describe_restart
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, node_pb2, payload_pb2, policy_pb2
from tests.support.builders.archives import tar_of
from tests.support.builders.components import APP, app, running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.lifecycle.node_steps import submit
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root

PREFIXES = {"lyon": "0472", "oslo": "21"}
PER_SITE = "{{ values[labels.site] }}"


@pytest.fixture
async def controller(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Controller]:
    monkeypatch.setattr(restarts, "MAX_COMPARING_S", 60)
    async with serve_root(tmp_path) as controller:
        for site in PREFIXES:
            await add_node(controller, site)
        yield controller


async def add_node(controller: Controller, site: str) -> None:
    await controller.stub.CreateNode(
        node_pb2.CreateNodeRequest(domain=ROOT, node_id=site, spec={"labels": {"site": site}})
    )
    await report(controller, site, "RUNTIME_HEALTH_OK")


async def report(controller: Controller, site: str, health: str) -> None:
    components = running_app("1", {**PREFIXES}, files={"paths": ["sip"]}, health=health)
    state = node_pb2.ActualState(components=components, runtime={"health": health})
    await submit(
        controller,
        lambda proposal: proposal.write(ROOT, f"nodes/{site}", ACTUAL_STATE, state, principal=f"node:{site}"),
    )


async def publish(controller: Controller, template: str, reload: str = "") -> str:
    manifest = f'reload = "{reload}"\nfiles.sip.template = "sip.j2"'
    data = gzip.compress(tar_of({"souverix.toml": manifest, "sip.j2": template}))
    digest = sha256_digest(data)
    await controller.stub.UploadPayload(
        iter([payload_pb2.UploadPayloadRequest(digest=digest, size_bytes=len(data), data=data)])
    )
    spec = artifact_pb2.ArtifactSpec(kind="ARTIFACT_KIND_FILES", component=APP, version="1", digest=digest)
    await controller.stub.CreateArtifact(artifact_pb2.CreateArtifactRequest(domain=ROOT, artifact_id="a", spec=spec))
    return digest


async def plan(controller: Controller, version: str = "1") -> list[str]:
    """Previews a new prefix for Oslo."""
    request = policy_pb2.PreviewPolicyRequest(
        name=f"domains/{ROOT}/policies/p", spec={"components": app(version, {**PREFIXES, "oslo": "22"})}
    )
    return [*map(describe_restart, (await controller.stub.PreviewPolicy(request)).restarts)]


@pytest.mark.parametrize(("reload", "action"), [("", "restarts"), ("true", "reloads")])
async def test_only_the_site_whose_file_changes_is_affected(controller: Controller, reload: str, action: str) -> None:
    await publish(controller, PER_SITE, reload)
    assert await plan(controller) == [f"app {action} on 1 node: oslo", "app keeps running on 1 node: lyon"]
    assert await plan(controller, version="2") == ["app restarts on 2 nodes: lyon, oslo"]


@pytest.mark.parametrize(
    ("health", "expected"),
    [
        ("DEGRADED", ["app may restart on 1 node: oslo (the node is unhealthy)", "app keeps running on 1 node: lyon"]),
        ("FAILED", ["app may restart on 2 nodes: lyon, oslo (the node is unhealthy)"]),
    ],
)
async def test_unhealthy_node_may_restart_instead(controller: Controller, health: str, expected: list[str]) -> None:
    await publish(controller, PER_SITE, reload="true")
    for site in PREFIXES:
        await report(controller, site, f"RUNTIME_HEALTH_{health}")
    assert await plan(controller) == expected


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (PER_SITE, "app may restart on 1 node: "),
        ("{{ values[node.id] }}", "app may restart on 1 node: "),
        ("{{ values['lyon' | lower] }}", "app keeps running on 2 nodes"),
        ("{{ values.lyon }}", "app restarts on 2 nodes"),
    ],
)
async def test_node_limit_applies_only_to_templates_that_depend_on_the_node(
    controller: Controller, monkeypatch: pytest.MonkeyPatch, template: str, expected: str
) -> None:
    monkeypatch.setattr(effects, "MAX_SAMPLES", 1)
    await publish(controller, template)
    assert (await plan(controller))[0].startswith(expected)


async def test_action_is_unknown_if_the_files_cannot_be_compared(controller: Controller) -> None:
    unknown = "app may restart on 2 nodes: lyon, oslo"
    not_rendered = f"{unknown} (the templates could not be rendered; see `souverixctl get files`)"
    assert await plan(controller) == [not_rendered], "no artifact explains the nodes' files"
    digest = await publish(controller, "{{ values.missing }}")
    assert await plan(controller) == [not_rendered]
    controller.host.payloads.store.delete(digest)
    assert await plan(controller) == [f"{unknown} (this controller does not have the release archive)"]
