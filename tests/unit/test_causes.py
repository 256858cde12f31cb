"""The record of causes, which the simulation and the ground-truth test share, accepts only decided changes."""

import pytest

from tests.support.causes import Causes, UncausedChange

NODE, POLICY, FIELD = "n1", "policies/app", "app.version"


@pytest.fixture
def causes() -> Causes:
    """A node that has run release 1, and then release 2."""
    causes = Causes()
    causes.record_content(NODE, {})
    first = causes.record_write("release 1", POLICY, {FIELD: 1})
    run(causes, 1)
    causes.record_write("release 2", POLICY, {FIELD: 2}, seen=[first])
    run(causes, 2)
    return causes


def run(causes: Causes, version: int) -> str:
    (explanation,) = causes.record_content(NODE, {FIELD: version})
    return explanation


def test_a_replaced_write_is_no_cause(causes: Causes) -> None:
    with pytest.raises(UncausedChange, match=r"n1 changes app\.version from 2 to 1 without a cause.*: release 1\."):
        run(causes, 1)


def test_a_concurrent_write_is_a_cause_once(causes: Causes) -> None:
    causes.record_write("release 3", POLICY, {FIELD: 3})
    assert run(causes, 3) == "n1 changes app.version from 2 to 3 because of release 3"
    with pytest.raises(UncausedChange):
        run(causes, 2)


def test_an_abort_is_a_cause_until_the_node_runs_a_later_release(causes: Causes) -> None:
    causes.record_reversal("the abort", source=POLICY)
    assert run(causes, 1).endswith("because of the abort")
    causes.record_write("release 3", POLICY, {FIELD: 3})
    run(causes, 3)
    with pytest.raises(UncausedChange):
        run(causes, 1)


def test_removing_an_override_uncovers_a_used_write(causes: Causes) -> None:
    override = causes.record_write("the override", NODE, {FIELD: 9}, node=NODE)
    run(causes, 9)
    causes.record_write("its removal", NODE, {}, node=NODE, seen=[override])
    assert run(causes, 2).endswith("because of its removal")


def test_a_lifted_hold_concerns_only_its_node(causes: Causes) -> None:
    causes.record_reversal("the lifted hold", node="n2")
    with pytest.raises(UncausedChange):
        run(causes, 1)


def test_no_earlier_decision_can_change_a_finished_component(causes: Causes) -> None:
    causes.record_reversal("the void")
    causes.use_up(NODE, "app")
    with pytest.raises(UncausedChange):
        run(causes, 1)
