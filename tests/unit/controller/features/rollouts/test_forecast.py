"""A plan warns of what will not work, and reads only a few nodes for that."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from controller.features.rollouts import forecast
from controller.fleet.command.desired_state import DesiredStates
from controller.fleet.twin.configuration_drift import configuration_hash
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE
from federation.writes.proposal import Proposal
from souverix.trust.documents import struct_of
from souverix.v1 import node_pb2, rollout_pb2
from tests.federation_fixture import ROOT
from tests.unit.controller.features.lifecycle.node_steps import submit
from tests.unit.controller.features.rollouts.obeying import offer
from tests.unit.controller.features.rollouts.rollout_steps import (
    NAME,
    OK,
    V2,
    add_nodes,
    start,
    until_shown,
    update,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import refusal, root_served

MERGE, REPLACE = node_pb2.CONFIGURATION_MODE_MERGE, node_pb2.CONFIGURATION_MODE_REPLACE
LATER = "will not be updated: it runs the later version 3.0, and the rollout allows no downgrade"


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with root_served(tmp_path) as served:
        yield served


def runs(
    proposal: Proposal, node: str, version: str = "1.0", values: Any = None, **app: Any
) -> None:
    """A node reports its own component `app`, and a `modem` with a configuration."""
    state = node_pb2.ActualState(
        reported_version=version, main_component="app", runtime={"health": OK}
    )
    if values:
        state.configuration.CopyFrom(struct_of(values))
        state.config_hash = configuration_hash(state.configuration)
    state.components.add(name="app", version=version, config_hash=state.config_hash, **app)
    state.components.add(name="modem", version="1.1", config_hash="a" * 64)
    proposal.write(ROOT, f"nodes/{node}", ACTUAL_STATE, state, principal=f"node:{node}")


def declares(proposal: Proposal, node: str, values: Any) -> None:
    own = node_pb2.DesiredState(configuration=struct_of(values))
    proposal.write(ROOT, f"nodes/{node}", DESIRED_STATE, own, principal="user:test")


async def add(controller: Controller, node: str, **report: Any) -> None:
    await add_nodes(controller, node)
    await submit(controller, partial(runs, node=node, **report))


async def plan(controller: Controller, rollout_id: str = "", **spec: Any) -> Any:
    request = rollout_pb2.PlanRolloutRequest(domain=ROOT, rollout_id=rollout_id, spec=spec)
    return await controller.stub.PlanRollout(request)


async def warnings(controller: Controller, **spec: Any) -> set[str]:
    return set((await plan(controller, **spec)).warnings)


async def test_a_mistyped_version_is_named_with_those_that_exist(controller: Controller) -> None:
    await add(controller, "n1")
    await offer(controller, "2.0")
    assert not await warnings(controller, target=V2)
    (warning,) = await warnings(controller, target={"target_version": "2.0.0"})
    assert "version 2.0.0 of app has no artifact" in warning
    assert warning.endswith("artifacts exist for 2.0")


async def test_nodes_that_are_left_out_or_have_no_way_back_are_named(
    controller: Controller,
) -> None:
    await add(controller, "ahead", version="3.0")
    await add(controller, "empty", version="")
    await add(controller, "pinned", verification={"pinned": True})
    await offer(controller, "2.0")
    assert await warnings(controller, target=V2) == {
        f"node ahead: {LATER}",
        "node empty: no way back: no version of app is reported",
        "node pinned: no undo: version 1.0 of app has no artifact, and the node has pinned signers",
    }
    lacking = {"components": {"radio": {"target_version": "1"}}}
    assert await warnings(controller, target=lacking) == {
        "3 nodes, such as ahead: will not be updated: it has no component radio"
    }


async def test_applications_must_be_named_and_an_added_one_has_a_way_back(
    controller: Controller,
) -> None:
    state = node_pb2.ActualState(runtime={"health": OK}, applications={"updaters": ["files"]})
    state.components.add(name="redis", version="1", is_application=True, updater="files")
    await add_nodes(controller, "n1")
    await submit(
        controller,
        lambda proposal: proposal.write(ROOT, "nodes/n1", ACTUAL_STATE, state, principal="node:n1"),
    )
    values = {"configuration": struct_of({"port": 1})}
    (warning,) = await warnings(controller, target=values)
    assert "does not reach redis" in warning
    assert not await warnings(controller, target={"components": {"redis": values}})
    await offer(controller, "2.0")
    added = {"app": {"updater": "files", "target_version": "2.0"}}
    assert not await warnings(controller, target={"components": added})


async def test_a_release_without_a_way_back_is_told_to_plan_node_and_undo(
    controller: Controller,
) -> None:
    await add(controller, "n1")
    _, info, _ = await refusal(offer(controller, "2.0", " "))
    assert info.metadata["field"] == "spec.no_way_back"
    await offer(controller, "2.0", "it migrates")
    reason = "there is no way back from app 2.0: it migrates"
    assert await warnings(controller, target=V2) == {f"node n1: {reason}"}
    await start(controller, target=V2)
    await update(controller, "n1")
    await submit(controller, partial(runs, node="n1", version="2.0"))
    assert (
        DesiredStates(controller.replica.state).of(ROOT, "n1").release.no_way_back == "it migrates"
    )
    assert await warnings(controller, undoes=NAME) == {f"node n1: cannot go back: {reason}"}


async def test_values_that_are_lost_are_named_by_their_keys(controller: Controller) -> None:
    own = {"log": "debug", "tls": {"key": "secret", "port": 1}}
    await add(controller, "own", values=own)
    await submit(controller, partial(declares, node="own", values=own))
    await add(controller, "stock", values={"vendor": 1})

    async def of_values(mode: Any, **values: Any) -> set[str]:
        target = {"configuration": struct_of(values), "configuration_mode": mode}
        return await warnings(controller, target=target)

    stock = "node stock: values will be removed, because nothing declares them: vendor"
    assert await of_values(MERGE, more=1) == {stock}
    assert await of_values(MERGE, log="info", tls={"key": None}) == {
        stock,
        "node own: values will be removed: tls.key",
        "node own: the node's own values will be overridden: log",
    }
    assert await of_values(REPLACE, log="debug", vendor=2) == {
        "node own: values will be removed: tls"
    }
    modem = {"components": {"modem": {"configuration": struct_of({"apn": "x"})}}}
    (warning,) = await warnings(controller, target=modem)
    assert "the configuration of modem will be replaced as a whole, and no undo" in warning


async def test_one_node_stands_for_equal_ones_and_a_rare_version_is_examined(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forecast, "MAX_SAMPLES", 2)
    await offer(controller, "2.0")
    for number in range(3):
        await add(controller, f"n{number}")
    for node in ("y", "z"):
        await add(controller, node, version="3.0")
    later = f"2 nodes, such as y: {LATER}"
    assert await warnings(controller, target=V2) == {later}
    for number in range(3):
        await submit(controller, partial(declares, node=f"n{number}", values={"own": number}))
    first, bound = (await plan(controller, target=V2)).warnings
    assert first == f"at least {later}"
    assert bound.startswith("2 of 5 nodes not examined")


async def test_the_plan_of_an_edit_counts_the_nodes_that_have_its_target(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await add_nodes(controller, "away", is_live=False)
    waves = [{"node_filter": "id = n1"}]
    await start(controller, target=V2, waves=waves)
    await update(controller, "n1")
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_TAIL)
    same = await plan(controller, "r1", target=V2, waves=waves, max_failures=3)
    assert [(w.succeeded, w.ready, w.deferred) for w in same.waves] == [(1, 0, 0), (0, 0, 1)]
    assert not same.obstacles
    other = await plan(controller, "r1", target={"target_version": "2.1"}, waves=waves)
    assert [(w.succeeded, w.ready, w.deferred) for w in other.waves] == [(0, 1, 0), (0, 0, 1)]
