"""The options that change parts of a declared configuration."""

from __future__ import annotations

from google.protobuf.json_format import MessageToDict

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import node_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl


async def test_keys_are_unset_removed_and_renewed_one_by_one(
    serve: Serve, controller: ScriptedController
) -> None:
    state = {
        "configuration": {"log": {"level": "info"}, "same": 1, "other": 1, "kept": 1},
        "components": {name: {"target_version": "1"} for name in ("a.b", "c")},
    }
    held = node_pb2.Node(id="n1", etag="e1", desired_state=state)
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=held))
    controller.on(node_pb2.UpdateNodeRequest, node_pb2.UpdateNodeResponse(node=held))
    ran = await ctl(
        "set", "desired-state", "n1", "--unset-config", "app:log.level", "--unset-config", "app:kept.no",
        "--config", "app:same=1", "--config", "app:other=null", "--version", "a.b=1",
        "--config-mode", "replace", "--server", await serve(controller),
    )  # fmt: skip
    assert ran.exit_code == ExitCode.OK, ran.err
    (sent,) = controller.requests(node_pb2.UpdateNodeRequest)
    desired = sent.node.desired_state
    assert MessageToDict(desired.components["app"].configuration) == {
        "same": 1,
        "other": None,
        "kept": 1,
    }
    assert desired.configuration_mode == node_pb2.CONFIGURATION_MODE_REPLACE
    assert "desired_state.configuration_mode" in sent.update_mask.paths
    assert sent.renewed_fields == ["configuration.same", 'components."a.b".target_version']
