"""Starts rollouts at a controller, and plays its nodes."""

from __future__ import annotations

import asyncio
import time
from datetime import timedelta
from functools import partial
from typing import Any

from controller.fleet.facts import timestamp
from controller.fleet.layers.attempts import attempts_in
from controller.fleet.rollout.attempts import State
from controller.fleet.twin.effective import effective_state
from federation.events.aspects import ACTUAL_STATE, LINK_STATE
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import connectivity_pb2, node_pb2, rollout_pb2
from tests.federation_fixture import ROOT
from tests.unit.controller.features.lifecycle.node_steps import create, submit
from tests.unit.controller.harness import Controller
from tools.lab.waiting import DEADLINE_S, until

OK = node_pb2.RUNTIME_HEALTH_OK
NAME = f"domains/{ROOT}/rollouts/r1"
NO_TIME = timedelta(microseconds=1)
V2 = node_pb2.DesiredState(target_version="2.0")
FAILED = node_pb2.RUNTIME_HEALTH_FAILED


def report(
    proposal: Proposal,
    node: str,
    version: str = "1.0",
    update: Any = None,
    health: Any = OK,
    policy: str = "",
) -> None:
    """A report of a node, with the last update of its component."""
    state = node_pb2.ActualState(
        reported_version=version,
        policy=policy,
        runtime=node_pb2.RuntimeState(health=health),
        report_time=timestamp(time.time_ns() // 1_000_000),
    )
    if update is not None:
        component = state.components.add(name="gateway")
        component.updates.add(version="2.0", state=update, start_time=state.report_time)
    proposal.write(ROOT, f"nodes/{node}", ACTUAL_STATE, state, principal=f"node:{node}")


def link(proposal: Proposal, node: str, *, is_live: bool = True) -> None:
    live, away = (
        connectivity_pb2.CONNECTIVITY_MODE_LIVE,
        connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS,
    )
    state = connectivity_pb2.LinkState(mode=live if is_live else away)
    proposal.write(ROOT, f"nodes/{node}", LINK_STATE, state, principal="controller:test")


async def add_nodes(controller: Controller, *nodes: str, is_live: bool = True) -> None:
    # A leader that is still starting would take these links for its predecessor's, and wait for their heartbeats.
    await controller.clock.idle()
    for node in nodes:
        steps = create, partial(link, is_live=is_live), report
        await submit(controller, *(partial(step, node=node) for step in steps))


async def start(controller: Controller, rollout_id: str = "r1", **spec: Any) -> None:
    request = rollout_pb2.CreateRolloutRequest(
        domain=ROOT, rollout_id=rollout_id, spec=rollout_pb2.RolloutSpec(soak_time=NO_TIME, **spec)
    )
    await controller.stub.CreateRollout(request)


async def rollout(controller: Controller, name: str = NAME) -> rollout_pb2.Rollout:
    reply = await controller.stub.GetRollout(rollout_pb2.GetRolloutRequest(name=name))
    found: rollout_pb2.Rollout = reply.rollout
    return found


async def control(controller: Controller, action: Any, name: str = NAME) -> None:
    request = rollout_pb2.ControlRolloutRequest(name=name, action=action)
    await controller.stub.ControlRollout(request)


def updating(controller: Controller) -> list[str]:
    """The nodes that have version 2.0 as their desired state."""
    nodes = sorted(
        n.removeprefix("nodes/") for n in controller.replica.state.subjects_of(ROOT, "nodes")
    )
    return [node for node in nodes if desired(controller, node).target_version == "2.0"]


def attempt(controller: Controller, node: str) -> State | None:
    held = attempts(controller, node)
    return State(held[-1].state) if held else None


def attempts(controller: Controller, node: str) -> list[facts_pb2.Attempt]:
    return list(attempts_in(controller.replica.state, ROOT, f"nodes/{node}").attempts)


def desired(controller: Controller, node: str) -> node_pb2.DesiredState:
    """The effective desired state of a node."""
    return effective_state(controller.replica.state, ROOT, f"nodes/{node}").desired


async def until_shown(controller: Controller, state: Any, name: str = NAME) -> rollout_pb2.Rollout:
    """Waits until a rollout is in a state, and returns it."""
    async with asyncio.timeout(DEADLINE_S):
        while (shown := await rollout(controller, name)).state != state:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return shown


async def update(controller: Controller, *nodes: str) -> None:
    """Lets nodes install version 2.0, as soon as it is desired, and waits until this is recognised."""
    for node in nodes:
        await until(lambda n=node: n in updating(controller))  # type: ignore[misc]
        await submit(controller, partial(report, node=node, version="2.0"))
        await until(lambda n=node: attempt(controller, n) is State.SUCCEEDED)  # type: ignore[misc]
