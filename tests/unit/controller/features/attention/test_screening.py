"""Tests that vectorized screening produces the same items as checking each node individually."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from hypothesis import example, given
from hypothesis import strategies as st

from controller.features.attention import feed as feed_module
from controller.features.attention.checks import policies
from controller.features.attention.checks.connectivity import NODE_AUTONOMOUS
from controller.features.attention.checks.drift import NODE_DRIFT
from controller.features.attention.checks.health import NODE_UNHEALTHY
from controller.features.attention.conditions import AttentionKind
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.queue import AttentionQueue, QueueItem
from controller.features.attention.sources import SourceEvaluator
from controller.fleet.attention.rules import AttentionLimits, AttentionWeights
from controller.fleet.attention.signals import Signals
from federation.events.aspects import ACTUAL_STATE, EXISTENCE, LINK_STATE, PLACEMENT
from federation.events.identifiers import Aspect
from souverix.internal.v1 import records_pb2
from souverix.v1 import connectivity_pb2, node_pb2
from tests.support.builders.components import running_app
from tests.support.examples import examples
from tests.support.fakes.memory_controller import ROOT, MemoryController
from tests.unit.controller.fleet.twin.drift_steps import put_policy
from tests.unit.controller.readmodel.column_checks import Follower
from tests.unit.controller.readmodel.fleets import controller_with_domains
from tests.unit.controller.readmodel.reporting_fleets import ReportingFleet

#: Limits that a random fleet reaches within its hour.
LIMITS = AttentionLimits(
    flaps=3,
    flap_window_s=600,
    reconnect_stuck_after_s=200,
    update_stuck_after_s=200,
    decommission_stuck_after_s=200,
    waiver_notice_s=300,
    node_clock_ahead_s=120.5,
    node_clock_behind_s=300,
)
RULES = SimpleNamespace(group_threshold=1, limits=lambda: LIMITS, weights=AttentionWeights)


class FeedHarness(Follower):
    """A feed on the log of a controller in memory, and a queue that gets all checks of all nodes."""

    def __init__(self, controller: MemoryController) -> None:
        super().__init__(controller)
        self.errors: list[Any] = []
        self.feed = self.new_feed()
        self._sources = SourceEvaluator(
            self.state, self.histories.get_transitions, LIMITS, ROOT, count_nodes=lambda _: 0
        )
        self._plain = AttentionQueue(lambda source: self._sources.evaluate(source)[1].conditions, RULES.group_threshold)

    def new_feed(self) -> AttentionFeed:
        replica: Any = SimpleNamespace(
            state=self.state,
            changes=self.changes,
            nodes=self.live,
            histories=self.histories,
            election_listeners=[],
            config=SimpleNamespace(attention=RULES, controller=SimpleNamespace(domain=ROOT)),
            telemetry=SimpleNamespace(instrument=lambda _: lambda *e: self.errors.append(e)),
            wait_until_replayed=lambda: asyncio.sleep(0),
        )
        with patch.object(feed_module, "_PROBES", []):
            return AttentionFeed(replica, list, Signals())

    async def items(self, feed: AttentionFeed) -> set[QueueItem]:
        """Returns the items of nodes as soon as the feed says that they are complete."""
        feed.has_caught_up = self.live.has_caught_up = True
        for _ in range(100):
            await feed.process_pending()
            if feed.is_complete:
                break
        assert feed.is_complete
        assert not self.errors
        # The items of policies also count nodes, but do not come from node checks.
        policy_kinds = {kind for kind in vars(policies).values() if isinstance(kind, AttentionKind)}
        return {item for item in feed.queue.items() if item.nodes and item.kind not in policy_kinds}

    def plain_items(self) -> set[QueueItem]:
        self._sources.start_slice(self.controller.now_ms)
        for _, subject in self.state.iter_subjects_in_all_domains("nodes"):
            self._plain.put(subject, self._sources.evaluate(subject)[1].conditions)
        self._plain.refresh()
        return set(self._plain.items())

    def write(self, subjects: list[str], *values: tuple[Aspect, Any]) -> None:
        writes = [(ROOT, subject, *value) for subject in subjects for value in values]
        self.controller.submit(lambda p: [p.write(*write, principal="user:a") for write in writes])
        self.follow()


@contextlib.asynccontextmanager
async def run_feed(fed: FeedHarness, feed: AttentionFeed) -> AsyncIterator[None]:
    with patch.object(time, "time_ns", lambda: fed.controller.now_ms * 1_000_000):
        task = asyncio.create_task(feed.run())
        for _ in range(2):
            await asyncio.sleep(0)
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


def without_first_seen(items: set[QueueItem]) -> set[QueueItem]:
    """Omits the fields that depend on when a process first saw a problem."""
    return {
        item
        if item.kind.has_start_time
        else replace(item, since_ms=0, examples=(), message=item.message.partition(", starting at")[0])
        for item in items
    }


@examples(percent=14)
@given(seed=st.integers(0, 100_000))
def test_items_match_per_node_checks_after_every_commit(seed: int) -> None:
    async def compare() -> None:
        fleet = ReportingFleet(seed, nodes=5)
        fed = FeedHarness(fleet.controller)
        async with run_feed(fed, fed.feed):
            for _ in range(100):
                fleet.step()
                fed.follow()
                assert await fed.items(fed.feed) == fed.plain_items()

    asyncio.run(compare())


@examples(percent=14)
@given(seed=st.integers(0, 100_000))
@example(seed=99072)  # Two policies have obsolete overrides.
def test_lagging_and_late_starting_feeds_converge(seed: int) -> None:
    async def compare() -> None:
        fleet = ReportingFleet(seed, nodes=6)
        fed = FeedHarness(fleet.controller)
        async with run_feed(fed, fed.feed):
            for number in range(1, 161):
                fleet.step()
                fed.follow()
                if fleet.rng.random() < 0.3:
                    fed.live.refresh_slice(1)
                if fleet.rng.random() < 0.5:
                    with patch.object(feed_module, "MAX_INLINE_SOURCES", 1):
                        await fed.feed.process_pending()
                if number % 20 == 0:
                    expected = without_first_seen(fed.plain_items())
                    assert without_first_seen(await fed.items(fed.feed)) == expected
        late = fed.new_feed()
        async with run_feed(fed, late):
            assert without_first_seen(await fed.items(late)) == expected

    asyncio.run(compare())


NODES = [f"nodes/n{number}" for number in range(300)]
EXISTS = (EXISTENCE, records_pb2.Existence(exists=True))
PLACED = (PLACEMENT, records_pb2.Placement(domain=ROOT, epoch=1))


def report(health: Any = node_pb2.RUNTIME_HEALTH_OK, battery_pct: int = 50) -> tuple[Aspect, Any]:
    runtime = node_pb2.RuntimeState(health=health, battery_pct=battery_pct)
    return ACTUAL_STATE, node_pb2.ActualState(components=running_app("1.0.0"), runtime=runtime)


async def test_bulk_changes_form_groups_without_reading_individual_nodes() -> None:
    controller = controller_with_domains()
    fed = FeedHarness(controller)
    fed.write(NODES, EXISTS, PLACED, report())
    away = connectivity_pb2.LinkState(mode="CONNECTIVITY_MODE_AUTONOMOUS", since={"seconds": 1})
    async with run_feed(fed, fed.feed):
        assert await fed.items(fed.feed) == set()
        with patch.object(SourceEvaluator, "_check_node") as check_node:
            put_policy(controller, ROOT, target_version="2.0.0")
            fed.follow()
            assert not fed.feed.is_complete
            fed.write(NODES, (LINK_STATE, away))
            fed.write(NODES, report(battery_pct=40))
            items = await fed.items(fed.feed)
        assert not check_node.called
        assert {(item.kind, item.nodes) for item in items} == {(NODE_DRIFT, 300), (NODE_AUTONOMOUS, 300)}
        assert items == fed.plain_items()


async def test_a_probe_that_becomes_due_does_not_make_the_items_incomplete() -> None:
    fed = FeedHarness(controller_with_domains())
    async with run_feed(fed, fed.feed):
        await fed.items(fed.feed)
        with patch.object(time, "monotonic", return_value=time.monotonic() + feed_module.PROBE_INTERVAL_S):
            assert fed.feed.is_complete


async def test_item_does_not_retain_a_report_that_the_read_model_skipped() -> None:
    fed = FeedHarness(controller_with_domains())
    fed.write(NODES[:1], EXISTS, PLACED, report())
    async with run_feed(fed, fed.feed):
        await fed.items(fed.feed)
        fed.write(NODES[:1], report(node_pb2.RUNTIME_HEALTH_DEGRADED))
        fed.settle()
        fed.write(NODES[:1], report(node_pb2.RUNTIME_HEALTH_FAILED))
        with patch.object(fed.live, "refresh_slice", return_value=False):
            await fed.feed.process_pending()
        fed.write(NODES[:1], report(node_pb2.RUNTIME_HEALTH_DEGRADED))
        (item,) = await fed.items(fed.feed)
        assert (item.kind, item.message.split(":")[0]) == (NODE_UNHEALTHY, "health DEGRADED")
