"""Tests recovery mode after a restore, including with a hostile or very large sibling."""

import pytest

from controller.fleet import recovery
from controller.fleet.secret_keys import published_key
from federation.events.aspects import CATCH_UP_TARGET
from federation.events.identifiers import Dot, Key, Origin
from souverix.internal.v1.records_pb2 import CatchUpTarget
from souverix.v1.secret_pb2 import SecretKey
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller


def reconcile(at: MemoryController) -> None:
    for _ in range(5):
        if not recovery.has_due_records(at.state, at.identity):
            return
        at.submit(recovery.write_due_records)
    raise AssertionError("the work does not end")


def report_restore(child: MemoryController, parent: MemoryController) -> None:
    child.continue_after_incarnation(child.identity.incarnation)
    reconcile(child)
    parent.receive_from(child)


def catches_up(child: MemoryController, parent: MemoryController) -> bool:
    child.receive_from(parent)
    reconcile(child)
    return recovery.unfinished_recovery_record(child.state, child.identity.domain) is None


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    return child_controller(root, "region-control", "region")


@pytest.fixture
def sibling(root: MemoryController) -> MemoryController:
    child = child_controller(root, "sibling-control", "sibling")
    report_restore(child, root)
    return child


def test_recovery_mode_continues_while_an_exclusion_is_known_to_be_lost(
    root: MemoryController, region: MemoryController
) -> None:
    region.submit(lambda p: p.write(*published_key("region"), SecretKey(generation=1), principal=""))
    report_restore(region, root)
    reconcile(root)

    assert not catches_up(region, root)


def test_forged_context_does_not_cause_endless_replies(
    root: MemoryController, region: MemoryController, sibling: MemoryController
) -> None:
    key = Key("region", "recoveries/region", CATCH_UP_TARGET)
    future = (Dot(Origin(root.name, "1"), 10**9),)
    region.submit(lambda p: p.write(*key, CatchUpTarget(), principal="", context=future))
    report_restore(region, root)

    reconcile(root)

    assert catches_up(sibling, root)


def test_a_child_that_keeps_reporting_restores_does_not_starve_its_sibling(
    root: MemoryController, region: MemoryController, sibling: MemoryController
) -> None:
    for _ in range(2):
        report_restore(region, root)
        root.submit(recovery.write_due_records)

    assert catches_up(sibling, root)


def test_target_needs_little_more_space_than_the_zone_ids(
    root: MemoryController, region: MemoryController, monkeypatch: pytest.MonkeyPatch
) -> None:
    zones = [f"edge-zone-{number:08}" for number in range(50)]
    for zone in zones:
        region.declare(zone, "region")
    report_restore(region, root)
    max_bytes = 512 + sum(len(zone) + 3 for zone in zones)
    monkeypatch.setattr("federation.writes.proposal.MAX_EVENT_BYTES", max_bytes)

    reconcile(root)

    assert catches_up(region, root)


def test_a_target_that_exceeds_an_event_is_reached_only_with_all_of_its_streams(
    root: MemoryController, region: MemoryController, sibling: MemoryController, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(60):
        region.declare(f"zone-{number}", "region")
    report_restore(region, root)
    root.write_policy("zone-7", "not yet at the region")
    [withheld] = root.commits[-1].batches
    monkeypatch.setattr("federation.writes.proposal.MAX_EVENT_BYTES", 512)

    reconcile(root)

    assert catches_up(sibling, root)
    for batch in (batch for commit in root.commits for batch in commit.batches):
        if batch.stream.controller == root.name and batch != withheld:
            region.receive(root.name, batch)
    reconcile(region)
    assert recovery.unfinished_recovery_record(region.state, "region")
    assert catches_up(region, root)


def test_an_oversized_part_neither_ends_recovery_mode_nor_blocks_a_sibling(
    root: MemoryController, region: MemoryController, sibling: MemoryController, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(120):
        region.declare(f"zone-{number}", "region")
    report_restore(region, root)
    monkeypatch.setattr("federation.writes.proposal.MAX_EVENT_BYTES", 512)
    monkeypatch.setattr(recovery, "TARGET_PARTS", 2)

    reconcile(root)

    assert catches_up(sibling, root)
    assert not catches_up(region, root)
