"""A definite failure or a new target ends the wait for a component to become healthy.

With a bad listen address, the unit of Kamailio 5.6.3 (Debian 12, systemd 252) failed after 2 s, but an immediate
rollback restored SIP only after 303 s. In these tests, the start timeout is 8 s.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.updates.records import Target
from souverix.node.updates.runner import UpdaterRunner
from souverix.node.updates.states import UpdateState
from tests.unit.node.updates.delivered import ENVIRONMENT
from tests.unit.node.updates.soaking_node import GROUP, Node


@pytest.mark.parametrize(
    ("variable", "failure"),
    [("RESTART", "exit 1"), ("CHECK", "echo final=yes; exit 1"), ("CHECK", "echo final=yes; exit 75")],
)
def test_definite_failure_is_rolled_back_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str, failure: str
) -> None:
    monkeypatch.setitem(ENVIRONMENT, variable, f"if [ -e current/bad ]; then echo no socket; {failure}; fi")
    node = Node(tmp_path)
    node.want(node.release("2", "bad"))
    node.reach(UpdateState.ROLLED_BACK, within_s=2)
    assert "no socket" in node.reason()


def test_undo_ends_the_wait_but_not_the_installation(tmp_path: Path) -> None:
    node = Node(tmp_path)
    target = node.release("2", "bad").without_rollout()
    node.want(target)
    node.reach(UpdateState.APPLYING)

    node.want(Target(version="1"))
    node.reach(UpdateState.ROLLED_BACK, within_s=3)
    node.run_for(2)

    assert node.restarts == ["app 2", "app 1"]
    assert node.reason() == "health check failed: dead; stopped waiting because the target changed"
    node.want(target)  # The release may only have been slow to start.
    node.reach(UpdateState.VERIFYING, UpdateState.ROLLED_BACK)


def test_new_target_ends_the_wait_for_an_unhealthy_rollback(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.kill()
    node.want(node.release("2", "bad"))
    node.reach(UpdateState.ROLLING_BACK)
    node.want(node.release("3"))
    node.reach(UpdateState.SOAKING, UpdateState.STUCK, within_s=4)


@pytest.mark.parametrize("rollback_s", [2, 20])
def test_restored_release_gets_time_to_start_after_a_slow_rollback(tmp_path: Path, rollback_s: int) -> None:
    node = Node(tmp_path)
    node.want(node.release("2", "bad"))
    node.reach(UpdateState.VERIFYING)
    node.want(node.release("3"))
    node.reach(UpdateState.ROLLING_BACK)
    starting = tmp_path / "app/releases/1/bad"
    starting.touch()

    node.now_s += rollback_s
    node.run_for(0.1)
    starting.unlink()

    node.reach(UpdateState.SOAKING, UpdateState.ROLLED_BACK)


def test_undo_does_not_abandon_a_rollback_whose_inspection_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(tmp_path)
    node.want(node.release("2", "bad"))
    node.reach(UpdateState.VERIFYING)
    node.want(Target(version="1"))
    node.reach(UpdateState.ROLLING_BACK)
    with monkeypatch.context() as patch:
        patch.setattr(UpdaterRunner, "measure", lambda *_: None)
        node.run_for(3)
    node.reach(UpdateState.ROLLED_BACK)


def test_withdrawn_or_equivalent_target_does_not_end_the_wait(tmp_path: Path) -> None:
    node = Node(tmp_path)
    target = node.release("2", "bad")
    node.want(target)
    for equivalent in (Target(), Target(version="2"), replace(target, attempt="b", labels={"rack": "1"})):
        node.reach(UpdateState.VERIFYING)
        node.want(equivalent)
        node.run_for(1.5)
    assert node.restarts == ["app 2"]


def test_irreversible_release_gets_its_full_start_time(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.want(replace(node.release("2", "bad"), irreversible_reason="it migrates the data"))
    node.reach(UpdateState.VERIFYING)
    node.want(node.release("3"))
    node.run_for(5)
    assert node.states() == [UpdateState.VERIFYING]


@pytest.mark.parametrize("fixed", GROUP)
def test_fix_for_any_member_ends_the_wait_of_a_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fixed: str
) -> None:
    check = f"[ ! -e current/bad ] || [ -e ../{fixed}/config.json ]"
    monkeypatch.setitem(ENVIRONMENT, "CHECK", check)
    node = Node(tmp_path, *GROUP)
    targets = {"modem": node.release("2", name="modem"), "app": node.release("2", "bad")}
    for name, target in targets.items():
        node.want(target, name)
    node.reach(UpdateState.VERIFYING)
    node.run_for(0.01)

    for name, target in targets.items():
        node.want(replace(target, attempt="b", config="{}" if name == fixed else ""), name)

    node.reach(UpdateState.ROLLING_BACK, within_s=3)
    for name in GROUP:
        node.reach(UpdateState.SOAKING, UpdateState.ROLLED_BACK, name=name)
