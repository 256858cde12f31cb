"""Tests configuration previews, their access control, and drift in reported files."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied
from controller.features.nodes.writes import NodeWrites
from controller.features.policies.api import PolicyMethods
from controller.fleet.supply.config_files import add_labels, file_drifts
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from federation.events.aspects import ARTIFACT, POLICY
from federation.events.identifiers import Key
from souverix.agent.v1 import action_pb2
from souverix.v1 import artifact_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.rpc.partitioned_zone import ADMIN, OPERATOR, ZONE, PartitionedZone, run_partitioned_zone

pytestmark = pytest.mark.federation

NODE = "nodes/n1"
BUILT_IN_LABELS = {"souverix/node.id": "n1", "souverix/node.domain": ZONE}
FILES: dict[str, Any] = {"souverix/files": {"a": ""}}


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[PartitionedZone]:
    async with run_partitioned_zone(tmp_path) as zone:
        for name, tags in (("base", []), ("core", ["core"])):
            spec = policy_pb2.PolicySpec(tags=tags, components=app(configuration={name: 1}))
            await zone.declare(Key(ROOT, f"policies/{name}", POLICY), spec)
        request = node_pb2.CreateNodeRequest(node_id="n1", spec={"labels": {"site": "lyon"}})
        await NodeWrites(zone.zone.replica).create_node(request, ADMIN)
        yield zone


async def preview(zone: PartitionedZone, caller: Caller, **changes: Any) -> Any:
    request = policy_pb2.PreviewNodeRequest(name=NODE, **changes)
    reply = await PolicyMethods(zone.zone.replica, AsyncMock(return_value=None), AsyncMock()).preview_node(
        request, caller
    )
    return dict(reply.components[0].configuration.items())


async def test_preview_matches_the_result_of_the_write(zone: PartitionedZone) -> None:
    for number, (enforced, priority) in enumerate((e, p) for e in (False, True) for p in (2, 2, 1, 3)):
        spec = policy_pb2.PolicySpec(enforced=enforced, priority=priority, components=app(configuration={"n": number}))
        shown = await preview(zone, ADMIN, policies=[{"name": f"domains/{ZONE}/policies/p{number}", "spec": spec}])
        request = policy_pb2.CreatePolicyRequest(domain=ZONE, policy_id=f"p{number}", spec=spec)
        await PolicyMethods(zone.zone.replica, AsyncMock(return_value=None), AsyncMock()).create(request, ADMIN)
        assert shown == await preview(zone, ADMIN)


async def test_a_zone_cannot_read_a_policy_for_other_nodes(zone: PartitionedZone) -> None:
    assert await preview(zone, OPERATOR, desired_state={"components": app(configuration={"own": 2})}) == {
        "base": 1,
        "own": 2,
    }
    ways: dict[str, Any] = {"spec": {"tags": ["core"]}, "policies": [{"name": f"domains/{ROOT}/policies/base"}]}
    for field, value in ways.items():
        with pytest.raises(AccessDenied):
            await preview(zone, OPERATOR, **{field: value})


async def test_labels_are_sent_only_with_templated_configuration(zone: PartitionedZone) -> None:
    for document, labels in (({"a": 1}, {}), (FILES, {"site": "lyon", **BUILT_IN_LABELS})):
        apply = action_pb2.ResolvedConfig(components={"app": action_pb2.ResolvedComponent(document=document)})
        add_labels(zone.zone.replica.state, ZONE, NODE, apply)
        assert dict(apply.labels.values) == labels


async def test_changed_files_changed_labels_and_unreported_files_are_drift(zone: PartitionedZone) -> None:
    spec = artifact_pb2.ArtifactSpec(component="web", version="2", digest=f"sha256:{'0' * 64}", has_templates=True)
    await zone.declare(Key(ROOT, "artifacts/web", ARTIFACT), spec)

    def impacts(configuration: dict[str, Any], **web: Any) -> list[str]:
        desired = node_pb2.DesiredState(components={"web": node_pb2.ComponentSpec(configuration=configuration)})
        actual = node_pb2.ActualState(components=[{"name": "web", "config_hash": "a", **web}])
        found = file_drifts(SupplyPolicyEvaluator(zone.zone.replica.state, 0), ZONE, NODE, desired, actual)
        return [change.impact for _, change in found]

    assert impacts({}, version="1") == impacts(FILES, files={"label_names": ["rack"]}) == []
    assert impacts(FILES) == impacts({}, version="2") == ["not_filled"]
    assert impacts({}, files={"changed_paths": ["a"]}) == ["changed"]
    assert impacts({}, files={"label_names": ["*"]}) == ["other_labels"]
    assert impacts({}, files={"label_names": ["*"], "labels": {"site": "lyon"}}) == []
    files = {"label_names": [*BUILT_IN_LABELS], "labels": BUILT_IN_LABELS}
    assert impacts({}, files=files) == []
    before_move = BUILT_IN_LABELS | {"souverix/node.domain": ROOT}
    assert impacts({}, files=files | {"labels": before_move}) == ["other_labels"]
