"""Drafts the events of a node: its creation, its link, its reports and its moves."""

from collections.abc import Callable
from typing import Any

from controller.fleet.lifecycle.stages import LifecycleStage, LifecycleTrigger, get_lifecycle_stage
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from federation.events.aspects import ACTUAL_STATE, LIFECYCLE, LINK_STATE
from federation.events.codec import ASPECTS
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import connectivity_pb2, lifecycle_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller

LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE
OK = node_pb2.RUNTIME_HEALTH_OK


async def submit(controller: Controller, *decisions: Callable[[Proposal], object]) -> None:
    """Commits all the given drafts in one commit."""

    def decide(proposal: Proposal) -> None:
        for decision in decisions:
            decision(proposal)

    await controller.replica.journal().submit(decide)


def draft_node(proposal: Proposal, node: str) -> None:
    provisioning = lifecycle_pb2.LifecycleState(phase=LifecycleStage.PROVISIONING.phase)
    for aspect, body in (
        ("existence", records_pb2.Existence(exists=True)),
        ("placement", records_pb2.Placement(domain=ROOT, epoch=1)),
        ("lifecycle", provisioning),
    ):
        proposal.write(ROOT, f"nodes/{node}", ASPECTS[aspect], body, principal="user:test")


def draft_link_state(proposal: Proposal, node: str, mode: Any = LIVE) -> None:
    state = connectivity_pb2.LinkState(mode=mode, reason="first_contact")
    proposal.write(ROOT, f"nodes/{node}", LINK_STATE, state, principal="controller:test")


def draft_report(proposal: Proposal, node: str, health: Any = OK) -> None:
    state = node_pb2.ActualState(runtime=node_pb2.RuntimeState(health=health))
    proposal.write(ROOT, f"nodes/{node}", ACTUAL_STATE, state, principal=f"node:{node}")


def draft_connected_node(proposal: Proposal, node: str, health: Any = OK) -> None:
    draft_node(proposal, node)
    draft_link_state(proposal, node)
    draft_report(proposal, node, health)


def draft_transition(proposal: Proposal, node: str, transition: LifecycleTrigger, **brought: Any) -> None:
    key = Key(ROOT, f"nodes/{node}", LIFECYCLE)
    winner = proposal.winner(key)
    request = TransitionRequest(transition, "by hand", decided_by="user:alice", **brought)
    entered = apply_transition(winner.body() if winner else None, request, proposal.wall_ms)
    proposal.write(*key, entered, principal="user:alice")


def lifecycle_stage(controller: Controller, node: str = "n1") -> LifecycleStage:
    winner = controller.replica.state.winner(Key(ROOT, f"nodes/{node}", LIFECYCLE))
    return get_lifecycle_stage(winner.body() if winner is not None else None)
