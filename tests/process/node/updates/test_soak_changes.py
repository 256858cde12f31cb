"""A target that arrives during a soak waits for it, unless the controller interrupts the soak."""

from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.updates.component import MAX_TEMPFAIL_S, SHORT_TEMPFAIL_S
from souverix.node.updates.records import Target
from souverix.node.updates.states import UpdateState
from tests.unit.node.updates.soaking_node import GROUP, SOAK_S, Node

CONFIG = '{"port":3}'


@pytest.fixture
def group(tmp_path: Path) -> Node:
    """Both components soak with version 2."""
    node = Node(tmp_path, *GROUP)
    for name in GROUP:
        node.want(node.release("2", name=name), name)
    node.reach(UpdateState.SOAKING)
    return node


def revise(node: Node, *, attempt: str = "b", interrupted_attempt: str = "") -> None:
    """Asks for version 3 of `app`, together with version 2 of `modem`."""
    for name in GROUP:
        target = node.release("3" if name == "app" else "2", name=name)
        node.want(replace(target, attempt=attempt, interrupted_attempt=interrupted_attempt), name)


def versions(node: Node) -> set[str]:
    return {(node.path / name / "current").resolve().name for name in GROUP}


@pytest.mark.parametrize("attempt", ["a", "b", ""])
def test_a_change_waits_until_the_soak_has_passed(group: Node, attempt: str) -> None:
    group.want(replace(group.release("2"), config=CONFIG, attempt=attempt, group=()))
    group.run_for(SOAK_S / 2)
    assert group.states() == [UpdateState.SOAKING]
    group.reach(UpdateState.SOAKING, UpdateState.SUCCEEDED, within_s=SOAK_S)


def test_a_waiting_change_starts_from_the_rollback_target_if_the_soak_fails(group: Node) -> None:
    revise(group)
    group.run_for(2)
    group.kill()
    group.reach(UpdateState.SOAKING, UpdateState.ROLLED_BACK)
    assert group.restarts == ["modem 2", "app 2", "app 1", "modem 1", "modem 2", "app 3"]


def test_a_group_waits_for_a_soaking_member_without_timing_out(tmp_path: Path) -> None:
    node = Node(tmp_path, *GROUP)
    node.want(replace(node.release("2"), group=(), soak_s=3 * MAX_TEMPFAIL_S))
    node.reach(UpdateState.SOAKING)
    revise(node)
    node.run_for(2)
    node.now_s += 2 * MAX_TEMPFAIL_S
    node.run_for(2)
    assert (node.states("modem"), node.restarts) == ([UpdateState.STAGING], ["app 2"])


@pytest.mark.parametrize("attempt", ["a", "b"])
def test_an_interrupted_group_rolls_back_before_it_changes(group: Node, attempt: str) -> None:
    revise(group, attempt=attempt, interrupted_attempt="a")
    group.reach(UpdateState.ROLLING_BACK)
    group.start()
    for name in GROUP:
        group.reach(UpdateState.SOAKING, UpdateState.INTERRUPTED, name=name)
    group.run_for(2)
    assert group.restarts == ["modem 2", "app 2", "app 1", "modem 1", "modem 2", "app 3"]
    group.kill("modem")
    group.run_until(lambda: versions(group) == {"1"})


def test_an_interruption_waits_for_the_hooks_of_all_members(group: Node) -> None:
    (busy := group.path / "modem/busy").touch()
    group.want(Target(version="1", interrupted_attempt="a"))
    group.run_for(3)
    drain = group.record("modem").drain
    assert drain is not None
    assert (drain.reason, drain.is_ending, versions(group)) == ("postponed by modem: a call is on", False, {"2"})
    busy.unlink()
    group.reach(UpdateState.INTERRUPTED, within_s=35)
    assert group.restarts == ["modem 2", "app 2", "app 1", "modem 1"]


def test_an_interrupted_update_that_cannot_be_rolled_back_is_kept(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.want(replace(node.release("2"), irreversible_reason="it migrates the data"))
    node.reach(UpdateState.SOAKING)
    node.want(replace(node.release("3"), attempt="b", interrupted_attempt="a"))
    node.reach(UpdateState.SOAKING, UpdateState.SUCCEEDED, within_s=5)
    assert node.restarts == ["app 2", "app 3"]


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


def test_a_release_that_failed_its_soak_is_never_reinstalled_without_a_soak(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.want(release := node.release("2"))
    node.reach(UpdateState.SOAKING)
    node.want(replace(release.without_rollout(), config=CONFIG))
    marker = node.kill()
    node.reach(UpdateState.ROLLED_BACK)
    marker.unlink()
    node.reach(UpdateState.SOAKING, UpdateState.ROLLED_BACK)
    node.kill()
    node.reach(UpdateState.ROLLED_BACK, UpdateState.ROLLED_BACK)
