"""Tests that busy links batch routine events, while urgent events cross two levels without any time passing."""

import asyncio
from collections.abc import Awaitable
from typing import Any

import pytest

from controller.features.rollouts.counts import FAILED
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.sync.scheduler import TICK_S
from federation.events.aspects import COMMAND, DELIVERY, LIFECYCLE, NODE_ASSIGNMENT, REVOCATION
from federation.events.identifiers import Key
from federation.sync.pacing import BURST
from souverix.internal.v1 import assignment_pb2, records_pb2, sync_pb2
from souverix.v1 import command_pb2, lifecycle_pb2, revocation_pb2
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.linked_federation import ControllerTree, ScriptedChild
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


ROLLOUT_KEY = DomainRollout("zone", "global", "policies/app").key_in("zone")


async def issue(controller: Controller, node: str = "zone", **fields: Any) -> Key:
    """Issues a command to a node, which is named after its domain. Returns the command's key."""
    request = command_pb2.IssueCommandRequest(targets={"nodes": [node]}, action={"ping": {}}, **fields)
    reply = await controller.api.issue_command(request, as_caller())
    return Key(node, reply.command.name, COMMAND)


async def immediately[T](tree: ControllerTree, call: Awaitable[T]) -> T:
    """Runs `call` and everything that it causes, without advancing the clock."""
    task = asyncio.ensure_future(call)
    await tree["global"].idle()
    assert task.done()
    return task.result()


async def saturate(tree: ControllerTree) -> None:
    """Issues commands until both links hold some back."""
    for child, parent in (("zone", "region"), ("region", "global")):
        for _ in range(BURST + 1):
            command = await immediately(tree, issue(tree[child], child))
        assert tree[parent].body(*command) is None


@pytest.fixture
async def idle(tree: ControllerTree) -> ControllerTree:
    tree.add("global")
    tree.add("region", "global")
    tree.add("zone", "region")
    await tree.start()
    for domain in ("region", "zone"):
        await tree[domain].create_node(domain, domain)
    await tree["global"].clock.advance(seconds=30)
    return tree


@pytest.fixture
async def busy(idle: ControllerTree) -> ControllerTree:
    await saturate(idle)
    return idle


async def test_steady_commands_share_commits_at_the_root(busy: ControllerTree) -> None:
    root, commands = busy["global"], []
    first_offset = root.state.next_offset
    for _ in range(90):
        commands.append(await issue(busy["zone"]))
        await root.clock.advance(seconds=1 / 15)
    await root.clock.advance(seconds=2 * TICK_S)

    assert all(root.body(*command) for command in commands)
    assert root.state.next_offset - first_offset <= len(commands) / 5


async def test_bulk_writes_share_commits_at_the_root_except_for_the_first(idle: ControllerTree) -> None:
    root, zone = idle["global"], idle["zone"]
    await immediately(idle, zone.create_policy("zone", "first"))
    assert root.has_policy("zone", "first")

    first_offset = root.state.next_offset
    for number in range(50):
        await zone.create_node("zone", f"n{number}")
        await zone.create_policy("zone", f"p{number}")
        await root.clock.advance(seconds=0.02)
    await root.clock.advance(seconds=2 * TICK_S)

    assert root.has_policy("zone", "p49")
    assert root.state.next_offset - first_offset <= 2 * BURST


async def test_quarantine_is_not_delayed(busy: ControllerTree) -> None:
    key = Key("zone", "nodes/zone", LIFECYCLE)
    quarantine = lifecycle_pb2.LifecycleState(phase=lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED)
    await immediately(busy, busy["zone"].write(key, quarantine))
    assert busy["global"].body(*key) == quarantine


async def test_link_that_became_idle_delays_nothing(busy: ControllerTree) -> None:
    await busy["zone"].clock.advance(seconds=2 * TICK_S)
    for _ in range(3):
        for _ in range(BURST // 2):
            assert busy["global"].body(*await immediately(busy, issue(busy["zone"])))
        await busy["zone"].clock.advance(seconds=1.1)


@pytest.mark.parametrize(("source", "target"), [("zone", "global"), ("global", "zone")])
async def test_revocation_is_not_delayed(busy: ControllerTree, source: str, target: str) -> None:
    request = revocation_pb2.RevokeCertificateRequest(domain=source, fingerprint="a" * 64, reason="stolen")
    reply = await immediately(busy, busy[source].api.revoke_certificate(request, as_caller()))
    key = Key(source, reply.revocation.name.removeprefix(f"domains/{source}/"), REVOCATION)
    assert busy[target].body(*key)


async def test_rollout_steps_and_progress_are_batched(busy: ControllerTree) -> None:
    step = Key("zone", "nodes/zone", NODE_ASSIGNMENT)
    await immediately(busy, busy["zone"].write(step, assignment_pb2.NodeAssignment(generation=1)))
    await immediately(busy, busy["zone"].write(ROLLOUT_KEY, records_pb2.DomainRolloutRecord(waves=[{"updating": 1}])))
    assert not any(busy["region"].body(*key) for key in (step, ROLLOUT_KEY))

    await busy["zone"].clock.advance(seconds=2 * TICK_S)
    assert all(busy["global"].body(*key) for key in (step, ROLLOUT_KEY))


async def test_rollout_record_that_needs_a_decision_is_not_delayed(busy: ControllerTree) -> None:
    for record in (
        records_pb2.DomainRolloutRecord(waves=[{"ready": 1}], needed=1),
        records_pb2.DomainRolloutRecord(waves=[{"succeeded": 1}]),
        records_pb2.DomainRolloutRecord(waves=[{"updating": 1}], uncovered=1),
        *(records_pb2.DomainRolloutRecord(waves=[{state: 1}, {"updating": 1}]) for state in FAILED),
    ):
        await immediately(busy, busy["zone"].write(ROLLOUT_KEY, record))
        assert busy["global"].body(*ROLLOUT_KEY) == record


async def test_commands_from_upstream_and_their_results_are_not_delayed(busy: ControllerTree) -> None:
    for _ in range(2 * BURST):
        command = await immediately(busy, issue(busy["global"]))
        assert busy["zone"].body(*command)

    key = Key("zone", f"{command.subject}/zone", DELIVERY)
    result = command_pb2.Delivery(state=command_pb2.DELIVERY_STATE_SUCCEEDED)
    await immediately(busy, busy["zone"].write(key, result))
    assert busy["global"].body(*key) == result


@pytest.mark.parametrize("level", ["region", "global"])
async def test_durable_write_is_not_delayed_and_batching_resumes(busy: ControllerTree, level: str) -> None:
    command = await immediately(busy, issue(busy["zone"], durable_at=level))
    assert busy[level].body(*command)
    await saturate(busy)


async def test_durable_retry_flushes_the_first_attempt(busy: ControllerTree) -> None:
    command = await immediately(busy, issue(busy["zone"], request_id="r1"))
    assert busy["global"].body(*command) is None
    await immediately(busy, issue(busy["zone"], request_id="r1", durable_at="global"))
    assert busy["global"].body(*command)


@pytest.mark.parametrize("source", ["region", "global"])
async def test_forwarded_writes_are_not_delayed(busy: ControllerTree, source: str) -> None:
    for number in range(2 * BURST):
        reply = await immediately(busy, busy[source].create_policy("zone", f"p{number}"))
        assert reply.receipt.controller == "zone-control"
        assert busy[source].has_policy("zone", f"p{number}")


async def test_wait_is_announced_again_after_a_reconnect(idle: ControllerTree) -> None:
    await idle["global"].stop()
    durability, session = idle["region"].replica.durability, idle["zone"].links.parent
    waiting = asyncio.create_task(issue(idle["zone"], durable_at="global"))
    await until(lambda: durability.has_waiters, "the wait")
    assert session is not None

    session.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, "test")
    await until(lambda: idle["zone"].session_up() and durability.has_waiters, "the repeated wait")

    await waiting
    await idle["zone"].idle()
    assert not durability.has_waiters


async def test_wait_ends_with_the_session(childless: ControllerTree) -> None:
    durability = childless["global"].replica.durability
    child = ScriptedChild(childless["global"], "zone-control", "zone")
    await child.begin()
    await child.send(durability_wait={"active": True})
    await until(lambda: durability.has_waiters, "the wait")
    child.call.cancel()
    await until(lambda: not durability.has_waiters, "the end of the wait")
