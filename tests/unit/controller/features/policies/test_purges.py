"""Tests that removing a declaration cannot reactivate an old purge and delete a later installation's data."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from controller.fleet.desired.effective import effective_state
from controller.rpc.admission.change import ProposalSnapshot
from federation.events.aspects import ACTUAL_STATE
from federation.events.identifiers import Key
from souverix.v1 import node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.moves.moving_zone import call_rpc, rpc_error_text
from tests.unit.controller.features.rollouts.rollout_steps import OK, add_nodes
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root

OLD, NEW = f"domains/{ROOT}/policies/old", f"domains/{ROOT}/policies/new"


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        await add_nodes(controller, "n1")
        await report(controller, "removed")
        yield controller


def web(updater: str) -> Any:
    return {"components": {"web": {"updater": updater}}}


async def report(controller: Controller, updater: str) -> None:
    actual = node_pb2.ActualState(applications={"updaters": ["files"]}, runtime={"health": OK})
    actual.components.add(name="web", is_application=True, updater=updater, health=OK)
    actual.report_time.GetCurrentTime()
    await controller.write(Key(ROOT, "nodes/n1", ACTUAL_STATE), actual)


async def create(controller: Controller, policy: str, updater: str) -> None:
    spec = web(updater) | {"priority": int(policy == "new")}
    await call_rpc(controller, "CreatePolicy", domain=ROOT, policy_id=policy, spec=spec)


async def declare(controller: Controller, node: str, override: Any) -> None:
    await call_rpc(controller, "UpdateNode", node={"name": f"nodes/{node}", "desired_state": override})


async def test_policy_change_cannot_reactivate_a_purge(controller: Controller) -> None:
    await create(controller, "old", "purged")
    await create(controller, "new", "files")
    assert OLD in await rpc_error_text(controller, "DeletePolicy", name=NEW)
    # Of equal priorities, the name that sorts last wins.
    for name, spec in ((NEW, {"tags": ["x"]}), (NEW, {"priority": -1}), (OLD, {"priority": 1})):
        assert OLD in await rpc_error_text(controller, "UpdatePolicy", policy={"name": name, "spec": spec})
    for updater in ("removed", "purged"):
        await call_rpc(controller, "UpdatePolicy", policy={"name": NEW, "spec": web(updater)})
    await call_rpc(controller, "DeletePolicy", name=NEW)


async def test_node_change_cannot_reactivate_a_purge(controller: Controller) -> None:
    await create(controller, "old", "purged")
    await declare(controller, "n1", web("files"))
    mask = {"paths": ["desired_state"]}
    assert OLD in await rpc_error_text(controller, "UpdateNode", node={"name": "nodes/n1"}, update_mask=mask)
    await declare(controller, "n1", web("purged"))


async def test_purge_remains_in_effect_until_its_replacement_is_stable(controller: Controller) -> None:
    await create(controller, "old", "purged")
    await create(controller, "new", "files")
    pending = web("removed") | {"strategy": {"needs_approval": True}}
    await call_rpc(controller, "UpdatePolicy", policy={"name": OLD, "spec": pending})
    assert OLD in await rpc_error_text(controller, "DeletePolicy", name=NEW)


async def test_enforced_configuration_does_not_reinstall_removed_software(controller: Controller) -> None:
    """It needs no approval, and no autonomy for versions."""
    await create(controller, "old", "files")
    await declare(controller, "n1", web("removed"))
    spec = {"enforced": True, "components": {"web": {"configuration": {"tls": True}}}}
    await call_rpc(controller, "CreatePolicy", domain=ROOT, policy_id="new", spec=spec)
    assert effective_state(controller.replica.state, ROOT, "nodes/n1").desired.components["web"].updater == "removed"


async def test_a_write_that_cannot_expose_a_purge_reads_no_other_policy(controller: Controller) -> None:
    await create(controller, "old", "purged")
    spec = {"components": {"web": {"updater": "files", "configuration": {"tls": True}}}}
    with mock.patch.object(ProposalSnapshot, "siblings", autospec=True, side_effect=ProposalSnapshot.siblings) as read:
        await create(controller, "new", "files")
        await call_rpc(controller, "UpdatePolicy", policy={"name": NEW, "spec": spec})
    subjects = {call.args[1].subject for call in read.call_args_list}
    assert subjects & {"policies/old", "policies/new"} == {"policies/new"}
