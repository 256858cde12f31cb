"""A queued component changes only in a step."""

from functools import partial

import pytest

from controller.fleet.assignment.evidence import REACTION_MS
from controller.fleet.assignment.stepping import StartResult
from controller.fleet.skew.builds import FIRST_BUILD, publish_build
from souverix.v1.build_pb2 import Build
from souverix.version import FEATURE_LEVEL
from tests.support.fakes.memory_controller import child_controller
from tests.support.waits import read_maintained_state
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


@pytest.mark.parametrize(("build", "is_queued"), [(FIRST_BUILD, False), (Build(feature_level=FEATURE_LEVEL), True)])
def test_a_component_waits_only_if_the_master_of_record_knows_the_queue(build: Build, is_queued: bool) -> None:
    """The queue was written before a rollback to 0.1.0, or by a controller that stood in during a partition."""
    site = site_after_observing()
    site.submit(partial(publish_build, build=build))
    reader = child_controller(site.root, "zone-control", "zone")

    sent = read_maintained_state(reader.state, site.domain, "n1", site.root.now_ms).apply

    assert list(sent.components) == ([] if is_queued else ["sip"])
