"""Targets that arrive while a group is updating or soaking keep the group consistent and do not retry failed
updates.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.updates.component import SHORT_TEMPFAIL_S
from souverix.node.updates.records import Target
from souverix.node.updates.states import UpdateState
from tests.unit.node.updates.soaking_node import GROUP, Node

GOOD, BAD = '{"port":3}', '{"bad":1}'


@pytest.fixture
def group(tmp_path: Path) -> Node:
    """Both components soak with version 2."""
    node = Node(tmp_path, *GROUP)
    for name in GROUP:
        node.want(node.release("2", name=name), name)
    node.reach(UpdateState.SOAKING)
    return node


def revise(node: Node, version: str = "2", **configs: str) -> None:
    """Begins the next attempt, with a version of `app`, and configurations by component."""
    for name in GROUP:
        target = node.release(version if name == "app" else "2", name=name)
        node.want(replace(target, config=configs.get(name, ""), attempt="b"), name)


def versions(node: Node) -> set[str]:
    return {(node.path / name / "current").resolve().name for name in GROUP}


def test_a_failed_revision_of_one_member_leaves_the_group_soaking(group: Node) -> None:
    revise(group, app=BAD)
    group.reach(UpdateState.SOAKING, UpdateState.ROLLED_BACK)
    assert (group.states("modem"), versions(group)) == ([UpdateState.SOAKING], {"2"})
    group.kill("modem")
    group.run_until(lambda: versions(group) == {"1"})


def test_revision_that_reverts_one_member_to_its_initial_state_reverts_all(group: Node) -> None:
    revise(group, modem=GOOD, app=BAD)
    group.reach(UpdateState.ROLLED_BACK, UpdateState.ROLLED_BACK)
    assert versions(group) == {"1"}


def test_member_is_unchanged_if_another_rolls_back_to_the_soaking_release(group: Node) -> None:
    revise(group, "3")
    group.reach(UpdateState.SOAKING, UpdateState.UNDONE)
    group.kill()
    group.reach(UpdateState.ROLLED_BACK, UpdateState.UNDONE)
    assert versions(group) == {"2"}


def test_revision_calls_the_application_hook_and_fails_with_a_soaking_member(group: Node) -> None:
    busy = group.path / "app/busy"
    busy.touch()
    revise(group, "3")
    group.run_for(3)
    assert group.reason() == "postponed by app: a call is on"
    busy.unlink()
    group.start()
    group.reach(UpdateState.SOAKING, UpdateState.UNDONE)
    group.kill("modem")
    group.reach(UpdateState.ROLLED_BACK, UpdateState.UNDONE)


def test_further_change_in_the_same_attempt_calls_the_application_hook(group: Node) -> None:
    (group.path / "app/busy").touch()
    group.want(replace(group.release("2"), config=GOOD))
    group.run_for(2)
    assert group.reason() == "postponed by app: a call is on"


def test_new_attempt_does_not_block_a_group_that_has_started(tmp_path: Path) -> None:
    names = (*GROUP, "tool")
    node = Node(tmp_path, *names)
    targets = {name: replace(node.release("2", name=name), group=names) for name in GROUP}
    targets["tool"] = Target(version="1", attempt="a", group=names)
    for name, target in targets.items():
        node.want(target, name)
    node.reach(UpdateState.APPLYING, name="modem")
    for name, target in targets.items():
        node.want(replace(target, attempt="b"), name)
    node.reach(UpdateState.SOAKING, within_s=5)


def test_command_waits_for_a_slow_member(tmp_path: Path) -> None:
    node = Node(tmp_path, *GROUP)
    for name in GROUP:
        node.want(replace(node.release("2", name=name), command="1"), name)
    node.reach(UpdateState.APPLYING, name="modem")
    node.now_s += SHORT_TEMPFAIL_S
    node.reach(UpdateState.SOAKING, within_s=5)


def test_release_that_failed_its_soak_is_not_retried_for_a_later_target(tmp_path: Path) -> None:
    node = Node(tmp_path)
    target = node.release("2")
    node.want(target)
    node.reach(UpdateState.SOAKING)
    node.want(replace(target.without_rollout(), config=GOOD))
    node.reach(UpdateState.SOAKING, UpdateState.SUCCEEDED)
    node.kill()
    node.reach(UpdateState.ROLLED_BACK, UpdateState.SUCCEEDED)
    node.run_for(2)
    assert node.restarts == ["app 2", "app 2", "app 1"]
