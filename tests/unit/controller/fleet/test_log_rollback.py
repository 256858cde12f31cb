"""Tests that a controller clone running alongside the original is distinguished from a restored backup, and
throttled.
"""

from functools import partial

from controller.features.attention.checks.controllers import check_log_rollback
from controller.features.attention.conditions import Condition
from controller.features.attention.state_check import CheckContext
from controller.fleet import log_rollback
from controller.fleet.attention.rules import AttentionLimits, Severity
from federation.state.recovery import rollback_record_key
from federation.writes.proposal import Proposal
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller

HOUR_MS = 3_600_000


def go_on(controller: MemoryController, times: int) -> None:
    """Records the given number of log rollbacks."""
    key = rollback_record_key(ROOT, controller.name)
    for number in range(2, 2 + times):
        record = log_rollback.build_rollback_record(controller.state, ROOT, f"1-{number:016x}", controller.now_ms)
        write = partial(Proposal.write, body=record, principal="controller:root")
        controller.submit(partial(write, domain=ROOT, subject=key.subject, aspect=key.aspect))


def item_of(controller: MemoryController) -> Condition:
    context = CheckContext(controller.state, AttentionLimits(), ROOT, controller.now_ms, count_nodes=lambda _: 0)
    [condition] = check_log_rollback.evaluate(context, ROOT).conditions
    return condition


def test_restored_backup_is_repaired_immediately() -> None:
    root = root_controller()
    go_on(root, 2)
    assert log_rollback.pause_s(root.state, rollback_record_key(ROOT, root.name)) == 0
    assert "recovers missing events from its peers" in item_of(root).message
    assert item_of(root).severity is Severity.LOW


def test_clones_that_roll_each_other_back_are_throttled_and_reported() -> None:
    root = root_controller()
    key = rollback_record_key(ROOT, root.name)
    pauses = []
    for _ in range(14):
        go_on(root, 1)
        pauses.append(log_rollback.pause_s(root.state, key))
    assert pauses == sorted(pauses)
    assert pauses[-1] == log_rollback.MAX_PAUSE_S
    assert "a clone of the controller may be running" in item_of(root).message
    assert item_of(root).severity is Severity.HIGH


def test_rollbacks_older_than_an_hour_are_ignored() -> None:
    root = root_controller()
    go_on(root, 14)
    root.now_ms += HOUR_MS
    go_on(root, 1)
    assert log_rollback.pause_s(root.state, rollback_record_key(ROOT, root.name)) == 0
