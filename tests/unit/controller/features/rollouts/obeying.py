"""Plays nodes that report what they are sent, and people who edit rollouts and declarations."""

from __future__ import annotations

import time
from functools import partial
from typing import Any

from controller.fleet.command.desired_state import DesiredStates
from controller.fleet.facts import timestamp
from controller.fleet.rollout.attempts import State
from controller.fleet.twin.configuration_drift import configuration_hash
from federation.events.aspects import ACTUAL_STATE
from federation.writes.proposal import Proposal
from souverix.trust.documents import sha256_digest, struct_of
from souverix.v1 import artifact_pb2, node_pb2, rollout_pb2
from tests.federation_fixture import ROOT
from tests.unit.controller.features.lifecycle.node_steps import submit
from tests.unit.controller.features.rollouts.rollout_steps import (
    NAME,
    OK,
    attempts,
)
from tests.unit.controller.harness import Controller
from tools.lab.waiting import until

COMPLETED, PAUSED = rollout_pb2.ROLLOUT_STATE_COMPLETED, rollout_pb2.ROLLOUT_STATE_PAUSED


def named(rollout_id: str) -> str:
    return f"domains/{ROOT}/rollouts/{rollout_id}"


def values(**document: Any) -> node_pb2.DesiredState:
    merge = node_pb2.CONFIGURATION_MODE_MERGE
    return node_pb2.DesiredState(configuration=struct_of(document), configuration_mode=merge)


def obey(proposal: Proposal, node: str, modem_health: Any = OK) -> None:
    """A node with the components `app` and `modem` reports what it is sent."""
    subject, sent = f"nodes/{node}", DesiredStates(proposal).of(ROOT, node)
    state = ACTUAL_STATE.require(proposal, ROOT, subject)
    modem = state.components[1].version if state.components else "1.1"
    state.reported_version = sent.target_version or state.reported_version
    state.main_component, state.policy, state.runtime.health = "app", sent.policy, modem_health
    state.report_time.CopyFrom(timestamp(time.time_ns() // 1_000_000))
    if sent.HasField("document"):
        state.configuration.CopyFrom(sent.document)
        state.config_hash = configuration_hash(sent.document)
    del state.components[:]
    state.components.add(name="app", version=state.reported_version, health=OK)
    modem = sent.components["modem"].target_version or modem
    state.components.add(name="modem", version=modem, health=modem_health)
    proposal.write(ROOT, subject, ACTUAL_STATE, state, principal=f"node:{node}")


async def carry_out(controller: Controller, rollout_id: str, *nodes: str) -> None:
    """Lets nodes obey the next attempt of a rollout, and waits until it has succeeded."""

    def is_in(node: str, state: State) -> bool:
        last = attempts(controller, node)[-1:]
        return [(each.rollout, State(each.state)) for each in last] == [(named(rollout_id), state)]

    for node in nodes:
        await until(partial(is_in, node, State.UPDATING))
        await controller.clock.advance(seconds=0.01)
        await submit(controller, partial(obey, node=node))
        await until(partial(is_in, node, State.SUCCEEDED))


async def edit(controller: Controller, **spec: Any) -> None:
    changed = rollout_pb2.Rollout(name=NAME, spec=spec)
    await controller.stub.UpdateRollout(rollout_pb2.UpdateRolloutRequest(rollout=changed))


async def declare(controller: Controller, node: str, state: node_pb2.DesiredState) -> None:
    changed = node_pb2.Node(name=f"nodes/{node}", desired_state=state)
    await controller.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=changed))


async def explained(controller: Controller) -> rollout_pb2.ExplainRolloutResponse:
    request = rollout_pb2.ExplainRolloutRequest(name=NAME)
    reply: rollout_pb2.ExplainRolloutResponse = await controller.stub.ExplainRollout(request)
    return reply


async def offer(controller: Controller, version: str, no_way_back: str = "") -> None:
    spec = artifact_pb2.ArtifactSpec(
        kind="ARTIFACT_KIND_FILES",
        component="app",
        version=version,
        digest=sha256_digest(version.encode()),
        no_way_back=no_way_back,
    )
    await controller.stub.CreateArtifact(
        artifact_pb2.CreateArtifactRequest(domain=ROOT, artifact_id=f"a{version[0]}", spec=spec)
    )
