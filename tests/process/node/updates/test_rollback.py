"""Soaks, groups and rollback with the `files` updater. Version 1 of each component is preinstalled."""

from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.updates.component import MAX_TEMPFAIL_S
from souverix.node.updates.records import RESTART_PREFIX, Target
from souverix.node.updates.states import UpdateState
from tests.unit.node.updates.soaking_node import GROUP, SOAK_S, Node


@pytest.fixture
def soaking_node(tmp_path: Path) -> Node:
    node = Node(tmp_path)
    node.want(replace(node.release("2"), config='{"port":2}'))
    node.reach(UpdateState.SOAKING)
    node.run_for(1)  # From now on, the inspections are those of the soak.
    return node


def test_soak_survives_restarts_clock_changes_and_loss_of_its_target(soaking_node: Node) -> None:
    soaking_node.want(Target())
    soaking_node.run_for(SOAK_S / 2 + 1)
    soaking_node.ahead_s += 86_400
    soaking_node.start()
    soaking_node.run_for(SOAK_S / 4)
    assert soaking_node.states() == [UpdateState.SOAKING]
    soaking_node.ahead_s -= 2 * 86_400
    soaking_node.reach(UpdateState.SUCCEEDED, within_s=SOAK_S / 2)
    soaking_node.want(Target(version="1"))
    soaking_node.reach(UpdateState.SUCCEEDED, UpdateState.SUCCEEDED)
    assert soaking_node.restarts == ["app 2", "app 1"], "an undo needs no content"


def test_failure_triggers_rollback_but_one_failed_inspection_or_a_reboot_does_not(soaking_node: Node) -> None:
    for is_reboot in (False, True):
        bad = soaking_node.kill()
        if is_reboot:
            soaking_node.start()
            soaking_node.run_for(7)
        soaking_node.run_until(lambda: getattr(soaking_node.record().measured, "reason", "") == "dead")
        bad.unlink()
        soaking_node.run_for(6)
        assert soaking_node.states() == [UpdateState.SOAKING]
    soaking_node.kill()
    soaking_node.reach(UpdateState.ROLLED_BACK, within_s=10)
    assert (soaking_node.reason(), soaking_node.restarts) == ("health check failed: dead", ["app 2", "app 1"])
    assert not (soaking_node.path / "app/config.json").exists(), "there was none before"


def test_crash_looping_component_is_rolled_back(soaking_node: Node) -> None:
    for _ in range(4):
        bad = soaking_node.kill()
        soaking_node.run_until(lambda: getattr(soaking_node.record().measured, "reason", "") == "dead")
        bad.unlink()
        soaking_node.run_for(2)
    soaking_node.reach(UpdateState.ROLLED_BACK, within_s=3)


def test_a_restart_neither_waits_for_a_soak_nor_loses_its_rollback_target(soaking_node: Node) -> None:
    soaking_node.want(Target(command=f"{RESTART_PREFIX}1"))
    soaking_node.reach(UpdateState.SOAKING, UpdateState.SUCCEEDED, within_s=4)
    soaking_node.kill()
    soaking_node.run_until(lambda: "app 1" in soaking_node.restarts)
    assert soaking_node.restarts == ["app 2", "app 2", "app 1"]


def test_failed_update_is_retried_only_on_request(tmp_path: Path) -> None:
    node = Node(tmp_path)
    target = node.release("2", "bad")
    plain = target.without_rollout()
    node.want(replace(target, command="1"))
    node.reach(UpdateState.VERIFYING)
    node.want(replace(target, command="2"))
    node.reach(UpdateState.ROLLED_BACK)
    for same in (replace(target, command="3"), target, plain):
        node.want(same)
        node.run_for(1)
        assert node.states() == [UpdateState.ROLLED_BACK]
    for asked in (replace(target, attempt="b"), replace(plain, command="4")):
        node.want(asked)
        node.reach(UpdateState.ROLLED_BACK, *node.states())


def test_already_degraded_component_may_remain_degraded(tmp_path: Path) -> None:
    node = Node(tmp_path)
    (tmp_path / "app/worn").touch()
    node.want(replace(node.release("2"), soak_s=2.0))
    node.reach(UpdateState.SUCCEEDED)


def test_bad_first_configuration_is_removed_even_without_a_version(tmp_path: Path) -> None:
    node = Node(tmp_path)
    (tmp_path / "app/current").unlink()
    node.want(Target(config='{"bad":1}'))
    node.reach(UpdateState.ROLLED_BACK)
    assert not (tmp_path / "app/config.json").exists()


def test_irreversible_release_is_not_rolled_back(tmp_path: Path) -> None:
    node = Node(tmp_path)
    target = replace(node.release("2"), irreversible_reason="it migrates the data")
    node.want(target)
    node.reach(UpdateState.SOAKING)
    node.kill()
    node.reach(UpdateState.STUCK)
    assert node.reason().endswith("cannot roll back from version 2: it migrates the data")
    assert "app 1" not in node.restarts


def test_application_can_delay_its_group_but_not_a_rollback(tmp_path: Path) -> None:
    node, busy = Node(tmp_path, *GROUP), tmp_path / "app/busy"
    busy.touch()
    for name in GROUP:
        node.want(node.release("2", name=name), name)
    node.run_for(5)
    assert (node.reason("modem"), node.restarts) == ("postponed by app: a call is on", [])
    busy.unlink()
    node.reach(UpdateState.SOAKING, within_s=40)
    busy.touch()
    node.kill("modem")
    node.reach(UpdateState.ROLLED_BACK, name="modem")
    node.reach(UpdateState.ROLLED_BACK)
    assert node.restarts == ["modem 2", "app 2", "app 1", "modem 1"]
    assert node.reason() == "modem failed: health check failed: dead"


def test_application_cannot_delay_an_update_indefinitely(tmp_path: Path) -> None:
    node = Node(tmp_path)
    (tmp_path / "app/busy").touch()
    node.want(node.release("2"))
    node.run_for(2)
    node.now_s += MAX_TEMPFAIL_S
    node.reach(UpdateState.FAILED)
    assert node.restarts == []


def test_a_group_changes_nothing_unless_all_are_staged(tmp_path: Path) -> None:
    node = Node(tmp_path, *GROUP)
    node.want(node.release("2", name="modem"), "modem")
    node.run_for(5)
    assert node.reason("modem") == "waiting for component app"
    node.want(replace(node.release("2"), version=".2"))
    node.reach(UpdateState.FAILED, name="modem")
    assert node.reason("modem").startswith("app failed: stage: ")
    assert node.restarts == []


@pytest.mark.parametrize("end", [UpdateState.SUCCEEDED, UpdateState.ROLLED_BACK])
def test_started_group_finishes_together_despite_restarts(tmp_path: Path, end: UpdateState) -> None:
    node, files = Node(tmp_path, *GROUP), ["bad"] * (end is UpdateState.ROLLED_BACK)
    node.want(replace(node.release("2", name="modem"), soak_s=3.0), "modem")
    node.want(replace(node.release("2", *files), soak_s=3.0))
    node.reach(UpdateState.APPLYING, name="modem")
    for name in GROUP:  # The window closes.
        node.want(Target(), name)
    while (states := [node.states(name) for name in GROUP]) != [[end], [end]]:
        node.start()
        node.run_until(lambda: [node.states(name) for name in GROUP] != states)
    order = [*dict.fromkeys(node.restarts)]
    assert order == ["modem 2", "app 2", *["app 1", "modem 1"] * len(files)]


def test_downgrade_from_an_irreversible_preinstalled_version_is_blocked(tmp_path: Path) -> None:
    node = Node(tmp_path)
    older = node.release("0.9")

    node.want(replace(older, config="{}", irreversible_versions={"1": "new schema"}))
    node.run_for(40)

    assert (node.states(), node.restarts) == ([UpdateState.FAILED], [])
    assert node.reason() == "cannot roll back from version 1: new schema"
    node.want(replace(older, config="{}"))
    node.reach(UpdateState.SOAKING, UpdateState.FAILED)
