"""A rollback that ignores a freeze leaves out the edits that the freeze holds."""

import pytest

from controller.fleet.assignment.states import StepPhase
from controller.fleet.assignment.stepping import StartResult
from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.state_view import timestamp
from souverix.trust.secret_values import PREFIX
from souverix.v1 import domain_pb2, node_pb2
from tests.unit.controller.fleet.assignment.assigned_node import (
    DOWN,
    AssignmentHarness,
    component_spec,
    site_on_stable_revision,
)

GOOD, BAD = component_spec("1.0", codec="good"), component_spec("2.0", codec="bad")
RESTORED = {"sip": component_spec("1.0", codec="good", route="old")}


def site_with_a_bad_update(source: str, state: str = "SOAKING", *, is_frozen: bool = True) -> AssignmentHarness:
    """Returns a site whose node has applied `BAD`. Its route comes from `source`, where it has been edited since."""
    site = site_on_stable_revision({"sip": GOOD})
    if source == "tag":
        for route in ("old", "new"):
            site.edit({"sip": component_spec(route=route)}, route, strategy=None, tags=[route])

    def set_route(route: str) -> None:
        if source == "tag":
            site.retag(route)
        elif source == "override":
            site.override(sip=component_spec(route=route))
        else:
            site.edit({"sip": component_spec(route=route)}, "routes", strategy=None)

    set_route("old")
    site.report(RESTORED)
    site.edit({"sip": BAD})
    site.step()
    values = {
        "version": "2.0",
        "config_hash": compute_configuration_hash(component_spec(codec="bad", route="old").configuration),
    }
    update = {**values, "state": f"UPDATE_STATE_{state}", "attempt": site.sent().terms.attempt}
    health = DOWN if state == "STUCK" else node_pb2.RUNTIME_HEALTH_OK
    actual = node_pb2.ActualState(runtime={"health": health}, report_time=timestamp(site.root.now_ms))
    component = actual.components.add(name="sip", health=health, updates=[update], **values)
    component.version_was_declared = component.configuration_was_declared = True
    site.write_report(actual)
    site.follow()
    if is_frozen:
        site.configure(freezes=[domain_pb2.ChangeFreeze(end_time=timestamp(site.root.now_ms + 86_400_000))])
    set_route("new")
    site.control("ABORT")
    return site


@pytest.fixture
def oversized_override(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.fleet.assignment.stepping.MAX_RETAINED_OVERRIDE_BYTES", 0)


@pytest.mark.parametrize("source", ["policy", "override", "tag"])
@pytest.mark.parametrize("state", ["SOAKING", "STUCK"])
def test_a_frozen_edit_is_left_out(source: str, state: str) -> None:
    site = site_with_a_bad_update(source, state)
    assert site.step() is StartResult.KEPT_SLOT
    site.follow()
    assert site.delivered() == RESTORED
    site.report(RESTORED, was_delivered=True)
    assert (site.state(), site.delivered()) == (StepPhase.SOAKING, {})


def test_a_rollback_does_not_deliver_a_value_that_the_first_configuration_has_hidden() -> None:
    site = site_on_stable_revision({"sip": node_pb2.ComponentSpec(target_version="1.0")})
    site.edit({"sip": BAD}, enforced=True)
    site.step()
    site.edit({"sip": component_spec(codec="new")}, "codecs", strategy=None)
    site.report({"sip": BAD}, was_delivered=True)
    site.configure(freezes=[domain_pb2.ChangeFreeze(end_time=timestamp(site.root.now_ms + 86_400_000))])
    site.control("ABORT")

    site.step()

    assert site.delivered().get("sip") != component_spec("1.0", codec="new")


def test_a_step_does_not_retain_a_secret() -> None:
    site = site_on_stable_revision({"sip": GOOD})
    site.override(sip=component_spec(password=f"{PREFIX}ciphertext"))
    site.edit({"sip": BAD})
    assert site.step() is StartResult.TOOK_SLOT
    assert PREFIX not in str(site.node.record)


def test_without_a_freeze_the_rollback_includes_the_edit() -> None:
    site = site_with_a_bad_update("policy", is_frozen=False)
    site.step()
    assert site.delivered() == {"sip": component_spec("1.0", codec="good", route="new")}


@pytest.mark.usefixtures("oversized_override")
def test_a_soaking_node_restores_a_configuration_that_the_controller_has_not_retained() -> None:
    site = site_with_a_bad_update("override")
    site.step()
    sent = site.sent().components["sip"]
    assert (sent.target_version, sent.HasField("document"), bool(sent.interrupted_attempt)) == ("1.0", False, True)


@pytest.mark.usefixtures("oversized_override")
def test_a_rollback_waits_if_nobody_can_restore_the_configuration() -> None:
    site = site_with_a_bad_update("override", "STUCK")
    assert site.step() is StartResult.NOTHING
    site.override(sip=component_spec(route="old"))
    assert site.step() is StartResult.KEPT_SLOT
    assert site.delivered() == RESTORED
