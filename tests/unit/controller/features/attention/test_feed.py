"""Tests how a running controller updates its attention queue after log replay, policy changes, timers and forwarded
marks.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest

from controller.auth.caller import Caller
from controller.features.attention.api import AttentionService
from controller.features.attention.checks.commands import COMMAND_UNSUCCESSFUL
from controller.features.attention.checks.connectivity import (
    NODE_AUTONOMOUS,
    NODE_DISCONNECTED,
    NODE_FLAPPING,
    NODE_RECONNECT_STUCK,
)
from controller.features.attention.checks.drift import NODE_DRIFT, UPDATE_FAILED, WAIVER_EXPIRING
from controller.features.attention.checks.health import NODE_CLOCK_SKEW, NODE_UNHEALTHY
from controller.features.attention.checks.trust import NODE_AGENT_REJECTED
from controller.features.attention.conditions import AttentionKind, Cause, item_id
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.probes.links import NODE_SYNC_DEBT
from controller.features.attention.queue import QueueItem
from controller.fleet.attention.signals import RevokedUserWrites, Signals
from controller.fleet.state_view import timestamp
from controller.pki.signing import Ed25519Signer
from controller.scheduling.polling import POLL_INTERVAL_S, until_next_poll_s
from federation.errors import InvalidWrite, NotFound
from federation.events.aspects import (
    ACTUAL_STATE,
    ATTENTION_MARK,
    DELIVERY,
    DESIRED_STATE,
    DRIFT_WAIVER,
    LINK_STATE,
    RECONNECT_INCIDENT,
)
from federation.events.identifiers import Aspect, Key
from federation.writes.domains import DomainDeclaration, declare_domain
from souverix.internal.v1 import records_pb2
from souverix.v1 import (
    attention_pb2,
    authority_pb2,
    command_pb2,
    connectivity_pb2,
    domain_pb2,
    drift_pb2,
    node_pb2,
    policy_pb2,
    reconnect_pb2,
)
from tests.support.builders.components import app, running_app
from tests.support.fakes.memory_controller import ROOT, MemoryController
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until

ZONE = "edge-a1"


@pytest.fixture
async def root(tmp_path: Any) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path / "root") as controller:
        yield controller


@contextlib.asynccontextmanager
async def run_feed(root: Controller, signals: Signals | None = None) -> AsyncIterator[AttentionFeed]:
    """Runs a separate, fully loaded attention feed on a controller's state."""
    feed = AttentionFeed(root.replica, list, signals or Signals())
    task = asyncio.create_task(feed.run())
    try:
        await until(lambda: feed.is_complete)
        yield feed
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def write(root: Controller, subject: str, aspect: Aspect, body: Any) -> None:
    key = Key(ROOT, subject, aspect)
    await root.replica.journal().submit(lambda p: p.write(*key, body, principal="controller:x"))


async def create(root: Controller, *nodes: str) -> None:
    for node in nodes:
        await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id=node))


def link(mode: int, ago_s: int = 60) -> connectivity_pb2.LinkState:
    state = connectivity_pb2.LinkState(mode=mode, reason="connection_lost")
    state.since.CopyFrom(timestamp(_now_ms() - ago_s * 1000))
    return state


def kinds_of(feed: AttentionFeed) -> dict[str, set[AttentionKind]]:
    found: dict[str, set[AttentionKind]] = {}
    for item in feed.queue.items():
        found.setdefault(item.subject, set()).add(item.kind)
    return found


async def add_unhealthy_nodes(root: Controller) -> None:
    """Adds nodes with every kind of problem that can be derived from their records."""
    await create(root, "away", "alone", "hot", "old", "waived", "flaps", "fine", "back", "fast", "forged", "stuck")
    await write(root, "nodes/away", LINK_STATE, link(5))
    await write(root, "nodes/alone", LINK_STATE, link(4))
    await write(root, "nodes/back", LINK_STATE, link(6, 3600))
    for number in range(8):
        await write(root, "nodes/flaps", LINK_STATE, link(1 + number % 2, 100 - number))
    hot = node_pb2.ActualState(components=running_app("1.0.0"))
    hot.runtime.health = node_pb2.RUNTIME_HEALTH_DEGRADED
    await write(root, "nodes/hot", ACTUAL_STATE, hot)
    stuck = node_pb2.ActualState(components=running_app("1.0.0"))
    stuck.components.add(name="gateway").updates.add(state=node_pb2.UPDATE_STATE_STUCK)
    await write(root, "nodes/stuck", ACTUAL_STATE, stuck)
    fast = node_pb2.ActualState(components=running_app("1.0.0"))
    fast.report_time.CopyFrom(timestamp(_now_ms() + 3_600_000))
    await write(root, "nodes/fast", ACTUAL_STATE, fast)
    incident = reconnect_pb2.ReconnectIncident(kind=reconnect_pb2.INCIDENT_KIND_WRONG_KEY, evidence="k1")
    incident.time.CopyFrom(timestamp(_now_ms() - 60_000))
    await write(root, "nodes/forged", RECONNECT_INCIDENT, incident)
    for node in ("old", "waived"):
        desired = node_pb2.DesiredState(components=app("2.0.0"))
        await write(root, f"nodes/{node}", DESIRED_STATE, desired)
        await write(root, f"nodes/{node}", ACTUAL_STATE, node_pb2.ActualState(components=running_app("1.0.0")))
    waiver = drift_pb2.DriftWaiver(field="components.app.target_version", reason="no parts", any_value=True)
    waiver.expire_time.CopyFrom(timestamp(_now_ms() + 3_600_000))
    await write(root, "nodes/waived", DRIFT_WAIVER, records_pb2.DriftWaivers(waivers=[waiver]))
    delivery = command_pb2.Delivery(command_id="c1", node="old", state=command_pb2.DELIVERY_STATE_FAILED)
    delivery.update_time.CopyFrom(timestamp(_now_ms()))
    await write(root, "commands/c1/old", DELIVERY, delivery)


async def test_queue_rebuilt_from_the_log_is_identical(root: Controller) -> None:
    async with run_feed(root) as live:
        await add_unhealthy_nodes(root)
        await until(lambda: len(kinds_of(live)) == 11)
        assert kinds_of(live) == {
            "nodes/away": {NODE_DISCONNECTED},
            "nodes/alone": {NODE_AUTONOMOUS},
            "nodes/back": {NODE_RECONNECT_STUCK},
            "nodes/flaps": {NODE_FLAPPING},
            "nodes/hot": {NODE_UNHEALTHY},
            "nodes/stuck": {UPDATE_FAILED},
            "nodes/fast": {NODE_CLOCK_SKEW},
            "nodes/forged": {NODE_AGENT_REJECTED},
            "nodes/old": {NODE_DRIFT},
            "nodes/waived": {WAIVER_EXPIRING},
            "commands/c1": {COMMAND_UNSUCCESSFUL},
        }
        async with run_feed(root) as rebuilt:
            assert items_with_start_time(rebuilt) == items_with_start_time(live)
            assert kinds_of(rebuilt) == kinds_of(live)


def items_with_start_time(feed: AttentionFeed) -> list[QueueItem]:
    items = [item for item in feed.queue.items() if item.kind.has_start_time]
    return sorted(items, key=lambda item: item.id)


async def test_policy_change_rechecks_unmodified_nodes(root: Controller) -> None:
    await create(root, "n1", "n2")
    for node in ("n1", "n2"):
        await write(root, f"nodes/{node}", ACTUAL_STATE, node_pb2.ActualState(components=running_app("1.0.0")))
    async with run_feed(root) as feed:
        assert kinds_of(feed) == {}
        spec = policy_pb2.PolicySpec(components=app("2.0.0"))
        request = policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="p1", spec=spec)
        await root.stub.CreatePolicy(request)
        await until(lambda: len(kinds_of(feed)) == 2)
        spec.components["app"].configuration["port"] = 1
        name = f"domains/{ROOT}/policies/p1"
        await root.stub.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=policy_pb2.Policy(name=name, spec=spec)))
        await until(lambda: all("configuration.port" in item.message for item in feed.queue.items()))
        await root.stub.DeletePolicy(policy_pb2.DeletePolicyRequest(name=name))
        await until(lambda: kinds_of(feed) == {})


async def test_items_are_raised_and_resolved_as_time_passes(root: Controller) -> None:
    await create(root, "n1")
    desired = node_pb2.DesiredState(components=app("2.0.0"))
    await write(root, "nodes/n1", DESIRED_STATE, desired)
    await write(root, "nodes/n1", ACTUAL_STATE, node_pb2.ActualState(components=running_app("1.0.0")))
    waiver = drift_pb2.DriftWaiver(field="components.app.target_version", reason="no parts", any_value=True)
    waiver.expire_time.CopyFrom(timestamp(_now_ms() + 1000))
    async with run_feed(root) as feed:
        await write(root, "nodes/n1", DRIFT_WAIVER, records_pb2.DriftWaivers(waivers=[waiver]))
        await until(lambda: kinds_of(feed) == {"nodes/n1": {WAIVER_EXPIRING}})
        await until(lambda: kinds_of(feed) == {"nodes/n1": {NODE_DRIFT}})


async def test_persistent_backlog_on_a_connected_node_raises_an_item(root: Controller) -> None:
    await create(root, "n2")
    now_s = time.monotonic()
    table = root.replica.connectivity
    table.record_connect("n2", ROOT, 5000, now_s)
    async with run_feed(root) as feed:
        await until(lambda: kinds_of(feed) == {"nodes/n2": {NODE_SYNC_DEBT}})
        table.record_heartbeat("n2", None, 0, now_s)
        await until(lambda: kinds_of(feed) == {})


async def test_forwarded_mark_uses_the_forwarders_view_of_the_item(root: Controller) -> None:
    zone = MemoryController(f"{ZONE}-control", ZONE, Ed25519Signer.generate())
    await declare_zone(root, zone)
    cause = Cause(NODE_SYNC_DEBT, ZONE, "nodes/z1")
    seen = attention_pb2.AttentionItem(
        id=item_id(cause),
        kind=attention_pb2.ATTENTION_KIND_NODE_SYNC_DEBT,
        domain=ZONE,
        resource="nodes/z1",
        severity=attention_pb2.ATTENTION_SEVERITY_HIGH,
        since=timestamp(5000),
        node_count=1,
        cause="reports wait",
    )
    request = attention_pb2.MarkAttentionItemRequest(
        state=attention_pb2.ATTENTION_STATE_ACKNOWLEDGED, name=f"attention/{seen.id}", reason="on it", seen=seen
    )
    async with run_feed(root) as feed:
        served = AttentionService(root.replica, feed)
        passed_on = Caller("user:alice", "zone", via=(zone.name,))
        reply = await served.mark_attention_item(request, passed_on)
        assert reply.item.state == attention_pb2.ATTENTION_STATE_ACKNOWLEDGED
        assert reply.item.mark.occurrence_time.ToMilliseconds() == 5000
        assert reply.item.cause == "reports wait"
        winner = root.replica.state.winner(Key(ZONE, request.name, ATTENTION_MARK))
        assert winner is not None
        assert winner.principal == "user:alice"
        with pytest.raises(NotFound):
            await served.mark_attention_item(request, Caller("user:alice", "here"))
        request.seen.resource = "nodes/other"
        with pytest.raises(InvalidWrite):
            await served.mark_attention_item(request, passed_on)


async def declare_zone(root: Controller, zone: MemoryController) -> None:
    """Declares a zone that has its own controller, but keeps the root as its master-of-record."""
    declaration = DomainDeclaration(
        domain=ZONE,
        spec=domain_pb2.DomainSpec(parent=ROOT),
        master_of_record="global-control",
        level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
        controller=zone.name,
        public_key=zone.signer.public_key,
    )
    term = root.replica.state.authority.get_term(ROOT)
    await root.replica.journal().submit(
        lambda p: declare_domain(
            lambda d, s, a, body: p.write(d, s, a, body, principal="user:test"), declaration, term, p.wall_ms
        )
    )


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


async def test_election_triggers_the_leaders_probes_without_a_commit(root: Controller) -> None:
    signals, provider = Signals(), Mock(return_value=[])
    signals.provide(RevokedUserWrites, provider)
    async with run_feed(root, signals):
        await root.clock.advance(seconds=POLL_INTERVAL_S + until_next_poll_s() + 0.5)
        provider.reset_mock()
        journal = root.replica.journal()

        await journal.close()
        await root.clock.advance(seconds=POLL_INTERVAL_S / 2)

        assert root.replica.journal() is not journal
        assert provider.called
