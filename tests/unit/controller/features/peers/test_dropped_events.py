"""Tests that events dropped by fork repair produce an audit entry and an attention item."""

import contextlib
import time
from pathlib import Path

import pytest

from controller.errors.exceptions import JournalError
from controller.features.attention.checks.controllers import DROPPED_EVENTS_ITEM_TTL_MS, EVENTS_DROPPED
from controller.features.attention.conditions import Condition
from controller.features.attention.sources import SourceEvaluator
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.skew.builds import get_build_key
from federation.events.aspects import POLICY
from federation.events.identifiers import Key, Lane, Origin, StreamId
from federation.state.dropped_events import MAX_EXAMPLES
from federation.state.state import FederationState
from federation.writes.repair import truncate
from souverix.internal.v1 import event_pb2
from souverix.v1 import policy_pb2
from tests.support.fakes.memory_controller import child_controller, root_controller
from tests.support.fakes.memory_store import MemoryStore
from tests.unit.controller.harness import Controller
from tests.unit.controller.unlinked_federation import run_unlinked_federation
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

ZONE = "edge-zone-a1"
STREAM = StreamId(ZONE, Origin("zone", "1"), Lane.CONTROL)


def items(at: Controller, later_ms: int = 0) -> list[Condition]:
    sources = SourceEvaluator(at.state, lambda *_: [], AttentionLimits(), at.domain, count_nodes=lambda _: 0)
    sources.start_slice(time.time_ns() // 1_000_000 + later_ms)
    return [
        condition for source in sources.iter_resource_sources() for condition in sources.evaluate(source)[1].conditions
    ]


async def test_dropped_events_are_reported_until_recovered(tmp_path: Path) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        root = await federation.start_root()
        zone = await federation.start_below(root, "zone", ZONE)
        await root.write(get_build_key(ZONE), zone.replica.build)
        await zone.write(Key(ZONE, "policies/between", POLICY), policy_pb2.PolicySpec())
        await root.receive_from(zone)
        with contextlib.suppress(JournalError):  # The replica must replay its log.
            await root.submit(lambda proposal: truncate(proposal, {STREAM: event_pb2.BatchSignature()}, "a-peer"))
        await root.stop()
        await root.start(root.state.validity.invalidations_to_preload())

        [audit] = await until(lambda: root.audited("events.dropped"), "the audit entry")
        named = "policy of policies/between, by user:alice at zone"
        assert audit.details["count"] == "1"
        assert audit.details["event.01"].startswith(named)
        [item] = items(root)
        assert (item.kind, item.domain) == (EVENTS_DROPPED, ZONE)
        assert named in item.message
        assert not items(root, DROPPED_EVENTS_ITEM_TTL_MS + 60_000)

        await root.stop()
        await root.start(root.state.validity.invalidations_to_preload())
        await root.receive_from(zone)
        await until(lambda: root.audited("events.recovered"), "the correction")
        assert not items(root)
        assert root.audited("events.dropped") == [audit]


def test_a_checkpoint_keeps_the_newest_dropped_events(monkeypatch: pytest.MonkeyPatch) -> None:
    remembered = MAX_EXAMPLES + 5
    monkeypatch.setattr("federation.state.dropped_events.MAX_TRACKED_EVENTS", remembered)
    root = root_controller()
    zone = child_controller(root, "zone", ZONE)
    for number in range(remembered + 5):
        zone.write_policy(ZONE, "v1", subject=f"policies/p{number}", principal="controller:zone")
    root.receive_from(zone)
    root.submit(lambda proposal: truncate(proposal, {STREAM: event_pb2.BatchSignature()}, "a-peer"))

    arguments = (root.name, root.state.keys.verifier, root.root_signer.public_key)
    store, state = MemoryStore(), FederationState(*arguments, root.state.validity.preloaded)
    store.follow(state)
    for commit in root.commits:
        store.record_commit(state.apply(commit.offset, commit))
    store.store(lambda: True)
    restored = store.restored(FederationState(*arguments)).dropped
    assert restored.missing == root.state.dropped.missing
    record = restored.build_record(ZONE)
    assert (record.count, len(record.events)) == (remembered, MAX_EXAMPLES)
    assert record.events[0].subject == f"policies/p{remembered + 4}"
