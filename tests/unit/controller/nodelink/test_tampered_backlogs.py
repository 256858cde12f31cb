"""Tests that a tampered backlog has no effect, is retained as evidence, and isolates the node until a user
releases it.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from controller.fleet.lifecycle.stages import LifecycleTrigger
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from federation.events.aspects import ACTUAL_STATE, INVENTORY, LIFECYCLE, RECONNECT_INCIDENT
from federation.events.chain import compute_key_id
from federation.events.identifiers import Aspect
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import chain_next, chain_start
from souverix.trust.certificates import fingerprint
from souverix.trust.identity import Kind
from souverix.v1 import command_pb2, lifecycle_pb2, node_pb2, reconnect_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.builders.components import app_state, running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory, agent_signing_key
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.command_steps import issue_command, list_deliveries, wait_for_delivery
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tools.lab.waiting import DEADLINE_S, until

QUARANTINED = lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED
REPORTS = 4

Chunk = nodelink_pb2.ReplayChunk


@pytest.fixture
async def controller(tmp_path: Path, certificate_tree: CertificateTree) -> AsyncIterator[Controller]:
    async with ControllerDirectory(tmp_path / "controller", certificate_tree).serve() as controller:
        await controller.create_node("n1")
        yield controller


def record(controller: Controller, aspect: Aspect) -> Any:
    return controller.body(ROOT, "nodes/n1", aspect)


def backlog(first: int = 1) -> list[nodelink_pb2.Report]:
    return [
        nodelink_pb2.Report(actual_state=node_pb2.ActualState(components=running_app(f"v{number}")))
        for number in range(first, first + REPORTS)
    ]


async def reconnect_agent(controller: Controller) -> ScriptedAgent:
    """Reconnects the node's genuine agent, which is locked and holds a replay slot."""
    agent = ScriptedAgent(controller, shown=controller.leaf(Kind.NODE, "n1"))
    welcome = await agent.handshake(backlog_reports=REPORTS, oldest_report=1)
    assert welcome.welcome.locked, welcome
    await agent.receive("replay_turn")
    return agent


def shown_by(agent: ScriptedAgent) -> x509.Certificate:
    assert agent.vouching is not None
    return agent.vouching.leaf


def recompute_chain(agent: ScriptedAgent, chunk: Chunk) -> None:
    """Forges a chunk without the key: recomputes the hash chain, but keeps the old signature."""
    head = chain_start(agent.node, agent.source, 1)
    for raw in chunk.reports:
        head = chain_next(head, raw)
    chunk.chain_hash = head


def flip_a_bit(agent: ScriptedAgent, chunk: Chunk) -> None:
    raw = bytearray(chunk.reports[1])
    raw[-1] ^= 1
    chunk.reports[1] = bytes(raw)


def flip_a_bit_and_chain_anew(agent: ScriptedAgent, chunk: Chunk) -> None:
    flip_a_bit(agent, chunk)
    recompute_chain(agent, chunk)


def reorder(agent: ScriptedAgent, chunk: Chunk) -> None:
    chunk.reports[1], chunk.reports[2] = chunk.reports[2], chunk.reports[1]
    recompute_chain(agent, chunk)


def drop_one(agent: ScriptedAgent, chunk: Chunk) -> None:
    del chunk.reports[1]
    recompute_chain(agent, chunk)


def cut_the_end(agent: ScriptedAgent, chunk: Chunk) -> None:
    del chunk.reports[2:]
    recompute_chain(agent, chunk)


def sign_by_another_key(agent: ScriptedAgent, chunk: Chunk) -> None:
    chunk.CopyFrom(other_agent(agent, agent_signing_key("another"), agent.token).chunk(1, *backlog()))


def sign_over_another_session(agent: ScriptedAgent, chunk: Chunk) -> None:
    chunk.CopyFrom(other_agent(agent, agent.key, b"another session").chunk(1, *backlog()))


def come_from_the_future(agent: ScriptedAgent, chunk: Chunk) -> None:
    chunk.CopyFrom(agent.chunk(1_000_000, *backlog()))
    recompute_chain(agent, chunk)


def skip_a_chunk(agent: ScriptedAgent, chunk: Chunk) -> None:
    chunk.number = 2


def hide_what_is_left(agent: ScriptedAgent, chunk: Chunk) -> None:
    chunk.remaining_reports = 7


def say_nothing(agent: ScriptedAgent, chunk: Chunk) -> None:
    chunk.reports[2] = nodelink_pb2.Report(sequence=3).SerializeToString()
    recompute_chain(agent, chunk)


def say_what_is_no_report(agent: ScriptedAgent, chunk: Chunk) -> None:
    chunk.reports[2] = b"\xff\xff\xff"
    recompute_chain(agent, chunk)


class _Other(ScriptedAgent):
    """Signs as an agent without a stream of its own."""

    def __init__(self, node: str, source: str, key: Any, token: bytes) -> None:
        self.node, self.source, self.key, self.token = node, source, key, token


def other_agent(agent: ScriptedAgent, key: Any, token: bytes) -> ScriptedAgent:
    return _Other(agent.node, agent.source, key, token)


TAMPERED = [
    (flip_a_bit, "CHAIN_BROKEN"),
    (flip_a_bit_and_chain_anew, "SIGNATURE_INVALID"),
    (reorder, "SEQUENCE_BROKEN"),
    (drop_one, "SEQUENCE_BROKEN"),
    (cut_the_end, "SIGNATURE_INVALID"),
    (sign_by_another_key, "SIGNATURE_INVALID"),
    (sign_over_another_session, "SIGNATURE_INVALID"),
    (come_from_the_future, "SEQUENCE_BROKEN"),
    (skip_a_chunk, "CHUNK_MISSING"),
    (hide_what_is_left, "SIGNATURE_INVALID"),
    (say_nothing, "REPORT_INVALID"),
    (say_what_is_no_report, "UNDECODABLE"),
]


@pytest.mark.parametrize(("tamper", "reason"), TAMPERED, ids=[t.__name__ for t, _ in TAMPERED])
async def test_a_tampered_backlog_has_no_effect_and_leaves_evidence(
    controller: Controller, tamper: Callable[[ScriptedAgent, Chunk], None], reason: str
) -> None:
    agent = await reconnect_agent(controller)
    chunk = agent.chunk(1, *backlog())
    tamper(agent, chunk)
    await agent.send(replay_chunk=chunk)
    assert (await agent.receive("isolated")).isolated.reason == reason

    assert record(controller, ACTUAL_STATE) is None
    assert record(controller, INVENTORY) is None
    assert record(controller, LIFECYCLE).phase == QUARANTINED
    assert record(controller, LIFECYCLE).exit_condition
    found = record(controller, RECONNECT_INCIDENT)
    assert (found.kind, found.reason) == (reconnect_pb2.INCIDENT_KIND_BACKLOG_REJECTED, reason)
    assert found.source.startswith("ipv4:127.0.0.1:")
    assert found.certificate == fingerprint(shown_by(agent))
    seen = found.backlog
    assert (seen.agent_source, seen.agent_instance_id) == (agent.source, agent.agent_instance_id)
    assert seen.key_id == compute_key_id(agent.key.public_key)
    assert (seen.first_report, seen.reports_staged, seen.chunk) == (1, 0, chunk.number)
    assert seen.chunk_reports == len(chunk.reports)
    assert seen.chunk_digest == hashlib.sha256(b"".join(chunk.reports)).digest()
    assert seen.chain_claimed == chunk.chain_hash
    assert (seen.chain_computed == chunk.chain_hash) is (reason != "CHAIN_BROKEN")


async def test_valid_reports_before_a_violation_also_have_no_effect(controller: Controller) -> None:
    agent = await reconnect_agent(controller)
    whole = agent.chunk(1, *backlog())
    head = chain_start(agent.node, agent.source, 1)
    for raw in whole.reports[:2]:
        head = chain_next(head, raw)
    await agent.send(replay_chunk=Chunk(number=1, first_sequence=1, reports=whole.reports[:2], chain_hash=head))
    await agent.send(
        replay_chunk=Chunk(
            number=2, first_sequence=3, reports=whole.reports[2:], chain_hash=bytes(32), signature=whole.signature
        )
    )
    assert (await agent.receive("isolated")).isolated.reason == "CHAIN_BROKEN"
    assert record(controller, ACTUAL_STATE) is None
    seen = record(controller, RECONNECT_INCIDENT).backlog
    assert (seen.reports_staged, seen.chunk, seen.chunk_first_report) == (2, 2, 3)
    assert seen.chain_computed == whole.chain_hash


async def test_isolated_node_is_read_only_until_released_and_then_reconnects(controller: Controller) -> None:
    agent = await reconnect_agent(controller)
    chunk = agent.chunk(1, *backlog())
    flip_a_bit(agent, chunk)
    await agent.send(replay_chunk=chunk)
    await agent.receive("isolated")
    look = await issue_command(controller, "n1")
    frame = (await agent.receive("command")).command
    assert frame.action.HasField("ping")
    await agent.send(
        result=nodelink_pb2.CommandResult(command_id=frame.command_id, state=command_pb2.DELIVERY_STATE_SUCCEEDED)
    )
    await wait_for_delivery(controller, look.name, command_pb2.DELIVERY_STATE_SUCCEEDED, "n1")
    change = await issue_command(controller, "n1", action=command_pb2.Action(restart={}))
    held = command_pb2.Delivery()
    async with asyncio.timeout(DEADLINE_S):
        while held.reason != "NODE_ISOLATED":
            await asyncio.sleep(0.01)
            (held,) = await list_deliveries(controller, change.name)
    assert held.attempts == 0
    await agent.report_version(1, "smuggled")
    assert (await agent.receive("goodbye")).goodbye.reason == nodelink_pb2.LINK_END_PROTOCOL_ERROR

    # Another incident does not lift the hold.
    await ScriptedAgent(controller, shown=controller.leaf(Kind.NODE, "n1"), key=agent_signing_key("n2")).handshake()
    again = ScriptedAgent(controller, shown=controller.leaf(Kind.NODE, "n1"))
    welcome = await again.handshake(backlog_reports=REPORTS, oldest_report=1)
    assert welcome.welcome.locked
    assert (await again.receive()).isolated.reason == "BACKLOG_REJECTED"

    def release(proposal: Proposal) -> None:
        held = LIFECYCLE.read(proposal, ROOT, "nodes/n1")
        request = TransitionRequest(LifecycleTrigger.RELEASE_FROM_QUARANTINE, "looked at", decided_by="user:admin")
        entered = apply_transition(held, request, proposal.wall_ms)
        proposal.write(ROOT, "nodes/n1", LIFECYCLE, entered, principal="user:admin")

    await controller.submit(release)
    assert (await again.receive("goodbye")).goodbye.reason == nodelink_pb2.LINK_END_RELEASED
    assert record(controller, ACTUAL_STATE) is None
    await until(lambda: not len(controller.host.node_links.links))

    true = await reconnect_agent(controller)
    await true.send(replay_chunk=true.chunk(1, *backlog()))
    assert await true.receive("lock_released")
    assert app_state(record(controller, ACTUAL_STATE)).version == f"v{REPORTS}"
    resolved = await until(
        lambda: (
            record(controller, RECONNECT_INCIDENT).HasField("resolve_time") and record(controller, RECONNECT_INCIDENT)
        )
    )
    assert resolved.backlog.chunk_digest
