"""The updater service starts no change after its deadline, and finishes every change that it has started."""

from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.updates.deadline import Deadline
from souverix.node.updates.states import UpdateState
from tests.unit.node.updates.soaking_node import GROUP, Node

OPEN, PASSED = Deadline.after(1e6), Deadline.after(-1)


@pytest.mark.parametrize("deadline", [PASSED, replace(OPEN, boot_id="earlier")], ids=["time is up", "reboot"])
def test_a_late_update_is_dropped_without_a_failure_until_it_gets_a_new_deadline(
    tmp_path: Path, deadline: Deadline
) -> None:
    node = Node(tmp_path)
    target = node.release("2")
    node.want(replace(target, deadline=deadline))
    node.run_for(3)
    assert (node.states(), node.restarts) == ([], [])

    node.want(replace(target, deadline=OPEN))
    node.reach(UpdateState.SOAKING)


def test_a_group_does_not_start_without_its_late_member(tmp_path: Path) -> None:
    node = Node(tmp_path, *GROUP)
    for name, deadline in zip(GROUP, (OPEN, PASSED), strict=True):
        node.want(replace(node.release("2", name=name), deadline=deadline), name)
    node.run_for(3)
    assert not node.restarts


def test_a_group_that_has_started_is_completed(tmp_path: Path) -> None:
    node = Node(tmp_path, *GROUP)
    targets = {name: node.release("2", name=name) for name in GROUP}
    for name, target in targets.items():
        node.want(replace(target, deadline=OPEN), name)
    node.reach(UpdateState.VERIFYING, name="modem")

    node.want(replace(targets["app"], deadline=PASSED))
    node.reach(UpdateState.SOAKING)


def test_a_late_update_does_not_interrupt_a_soak(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.want(node.release("2"))
    node.reach(UpdateState.SOAKING)

    node.want(replace(node.release("3"), attempt="b", interrupted_attempt="a", deadline=PASSED))
    node.run_for(3)
    assert node.states() == [UpdateState.SOAKING]
