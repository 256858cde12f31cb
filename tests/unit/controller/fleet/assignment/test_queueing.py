"""A queued component changes only in a step."""

from controller.fleet.assignment.evidence import REACTION_MS
from controller.fleet.assignment.stepping import StartResult
from tests.unit.controller.fleet.assignment.assigned_node import DOWN, V1, V2, V3, AssignmentHarness, component_spec


def site_after_observing() -> AssignmentHarness:
    """Returns a site that has left observe-only mode. Its node runs `V1`, and the stable revision has `V2`."""
    site = AssignmentHarness()
    site.edit(V2)
    site.promote()
    site.configure(observe_only=True)
    site.join()
    site.report(V1, declared=False)
    site.configure()
    assert not site.delivered()
    return site


def test_a_queued_component_needs_a_free_slot() -> None:
    site = site_after_observing()
    assert site.step(has_free_slot=False) is StartResult.NOTHING
    assert site.step() is StartResult.TOOK_SLOT
    assert site.delivered() == V2


def test_a_withdrawn_step_queues_its_component_again() -> None:
    site = site_after_observing()
    site.step()
    site.control("PAUSE")
    site.follow()
    site.follow(REACTION_MS)
    site.control("RESUME")
    assert (site.state(), site.delivered()) == (None, {})
    assert site.step() is StartResult.TOOK_SLOT


def test_a_failed_step_is_not_repeated() -> None:
    site = site_after_observing()
    site.step()
    site.report(V1, fell_back=True)
    site.configure(observe_only=True)
    site.follow()
    site.configure()
    assert site.step() is StartResult.NOTHING


def test_a_component_that_is_down_does_not_wait() -> None:
    site = site_after_observing()
    site.report(V1, DOWN, declared=False)
    assert site.delivered() == V2


def test_only_an_override_of_the_version_does_not_wait() -> None:
    site = site_after_observing()
    site.override(sip=component_spec(port=1))
    assert not site.delivered()
    site.override(**V3)
    assert site.delivered() == V3


def test_a_component_that_reaches_its_spec_leaves_the_queue() -> None:
    site = site_after_observing()
    site.report(V2)
    assert not site.node.record.queued_components
