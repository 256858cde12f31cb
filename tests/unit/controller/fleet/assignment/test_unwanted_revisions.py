"""A revision that was aborted or is being undone reaches no further component."""

import pytest

from controller.fleet.assignment.policy_statuses import serialize_policy_statuses
from controller.fleet.assignment.record import needs_reassignment
from controller.fleet.assignment.stepping import StartResult
from controller.fleet.configuration_drift import compute_configuration_hash
from souverix.v1 import domain_pb2, node_pb2
from tests.support.waits import read_maintained_state
from tests.unit.controller.fleet.assignment.assigned_node import V1, V2, V3, AssignmentHarness, component_spec

Components = dict[str, node_pb2.ComponentSpec]


def site_after(*releases: Components, **fields: object) -> AssignmentHarness:
    """Returns a site without a node, in which each of `releases` has become stable."""
    site = AssignmentHarness()
    for components in releases:
        site.edit(components, **fields)
        if site.history().awaits_approval:
            site.control("APPROVE")
        site.promote()
    return site


@pytest.mark.parametrize(
    ("actions", "expected"),
    [
        (["UNDO"], V1),
        ([V1], V1),
        (["UNDO", "RETRY"], V1),
        (["UNDO", "ABORT", "RETRY"], V1),
        (["UNDO", V3], V1),
        (["UNDO", V3, "ABORT"], V1),
        (["UNDO", "PAUSE", V3, "ABORT"], V2),
        (["UNDO", "ABORT"], V2),
        (["UNDO", "UNDO"], V2),
        ([V3, "UNDO"], V2),
        ([V3, {"sip": component_spec("4.0")}, "UNDO"], V2),
        (["RETRY"], V2),
    ],
)
def test_a_new_node_gets_the_undo_of_the_stable_revision(actions: list[str | Components], expected: Components) -> None:
    site = site_after(V1, V2)
    for action in actions:
        if isinstance(action, str):
            site.control(action)
        else:
            site.edit(action)
    site.join()
    assert site.delivered() == expected


def test_a_second_attempt_at_a_release_is_no_undo() -> None:
    site = site_after(V1, V2, V1)
    site.edit(V2)
    site.join()
    assert site.delivered() == V1


def test_a_new_node_gets_nothing_until_the_undo_is_approved() -> None:
    site = site_after(V1, V2, strategy={"needs_approval": True})
    site.control("UNDO")
    site.join()
    site.follow()
    state = read_maintained_state(site.root.state, site.domain, "n1", site.root.now_ms)
    assert not state.apply.components
    assert [wait.remedy for wait in state.waits] == [
        f"souverixctl rollout approve global/base --revision {site.history().latest.id}"
    ]

    site.control("APPROVE")
    assert needs_reassignment(serialize_policy_statuses(site.node))
    site.follow()
    assert (site.delivered(), site.state()) == (V1, None)


def test_an_undo_that_awaits_approval_stops_steps_until_it_is_aborted() -> None:
    site = site_after(V1, strategy={"needs_approval": True})
    site.join()
    site.report(V1)
    site.edit(V2, strategy={"needs_approval": True})
    site.control("APPROVE")
    site.promote()
    site.control("UNDO")
    assert "being undone" in site.policy_status().blocker
    assert site.step() is StartResult.NOTHING
    site.control("ABORT")
    assert site.step() is StartResult.TOOK_SLOT


def test_a_node_that_has_never_applied_its_pin_skips_it() -> None:
    site = site_after(V1, V2)
    site.join()
    site.control("UNDO")
    assert not site.delivered()
    site.follow()
    assert site.delivered() == V1


def test_a_retagged_node_gets_the_undo() -> None:
    site = site_after(V1, V2, tags=["gold"])
    site.control("UNDO")
    site.join()
    site.retag("gold")
    assert site.delivered() == V1


def test_a_moved_node_gets_the_undo() -> None:
    site = AssignmentHarness()
    for components in (V1, V2):
        site.edit(components, owner="b")
        site.promote(owner="b")
    site.edit(V1, owner="b")
    site.join()
    site.move("b")
    assert site.delivered() == V1


def test_a_node_that_runs_an_undone_revision_gets_edits_and_waits_for_its_wave() -> None:
    bad = component_spec("2.0", codec="bad")
    site = site_after({"sip": component_spec("1.0", codec="good")}, {"sip": bad})
    site.join()
    config_hash = compute_configuration_hash(bad.configuration)
    state = {"name": "sip", "version": "2.0", "config_hash": config_hash, "configuration": bad.configuration}
    site.write_report(node_pb2.ActualState(components=[state]))
    site.control("UNDO")
    site.override(sip=component_spec(log="debug"))
    site.follow()
    assert site.delivered() == {"sip": component_spec("2.0", codec="bad", log="debug")}


def test_drift_correction_does_not_reinstall_an_undone_revision() -> None:
    site = site_after(V1, V2)
    site.configure(drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT)
    site.join()
    site.report(V2)
    site.control("UNDO")
    site.report(V1)
    assert not site.delivered()
    assert not needs_reassignment(serialize_policy_statuses(site.node))


def test_an_aborted_pin_is_not_delivered() -> None:
    site = site_after(V1, V2)
    site.control("UNDO")
    site.join()
    site.control("ABORT")
    assert not site.delivered()


def test_a_step_of_another_policy_does_not_carry_an_undone_version() -> None:
    site = site_after(V1, V2)
    site.join()
    site.report(V2)
    site.control("UNDO")
    site.report(V1)
    site.edit({"sip": component_spec(route="a")}, "routes")
    assert site.step("routes") is StartResult.NOTHING
    site.step()
    assert site.step("routes") is StartResult.TOOK_SLOT


@pytest.mark.parametrize("repeat", ["RETRY", "PROMOTE"])
def test_the_abort_of_a_repeated_undo_ends_the_undo(repeat: str) -> None:
    site = site_after(V1, V2)
    for action in ("UNDO", repeat, "ABORT"):
        site.control(action)
    site.join()
    assert site.delivered() == V2


def test_an_abort_during_an_undo_rolls_back_the_revisions_between_them() -> None:
    site = site_after(V1, V2)
    site.join()
    site.report(V2)
    site.control("UNDO")
    site.edit(V3)
    site.step()
    site.report(V3)
    site.edit({"sip": component_spec("3.0", log="debug")})
    site.control("ABORT")
    assert not site.node.holds_target(site.history().name)
