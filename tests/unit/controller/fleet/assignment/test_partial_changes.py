"""A node tests a revision only if it gets the whole difference from the stable revision."""

import pytest

from controller.fleet.assignment.record import find_step
from souverix.v1.node_pb2 import ComponentSpec
from tests.unit.controller.fleet.assignment.assigned_node import component_spec, name_of, site_on_stable_revision

OLD, NEW = component_spec("1.0", port=1, level=1), component_spec("2.0", port=2, level=1)
BY_OVERRIDE = "the node's override hides part of the change"


@pytest.mark.parametrize(
    ("target", "override", "is_hidden"),
    [
        (NEW, component_spec("1.0"), True),
        (NEW, component_spec(port=3), True),
        (NEW, component_spec(port={"tcp": 2}), True),
        (NEW, ComponentSpec(updater="removed"), True),
        (NEW, component_spec("2.0", port=2), False),
        (NEW, component_spec(level=2, other=1), False),
        (component_spec("2.0", level=1), component_spec(port=1), True),
        (component_spec("2.0", level=1), component_spec(level=2), False),
    ],
)
def test_an_override_hides_only_changed_values(target: ComponentSpec, override: ComponentSpec, is_hidden: bool) -> None:
    site = site_on_stable_revision({"sip": OLD})
    site.override(sip=override)
    site.edit({"sip": target})
    assert site.policy_status().partial_reason == (BY_OVERRIDE if is_hidden else "")
    site.promote()
    assert not site.policy_status().partial_reason


@pytest.mark.parametrize(("priority", "is_hidden"), [(1, True), (-1, False)])
def test_only_a_stronger_policy_hides_a_dropped_value(priority: int, is_hidden: bool) -> None:
    site = site_on_stable_revision({"sip": OLD})
    site.edit({"sip": component_spec(port=1)}, "other", priority=priority, strategy=None)
    site.edit({"sip": component_spec("2.0", level=1)})
    assert site.policy_status().partial_reason == (f"{name_of('other')} hides part of the change" if is_hidden else "")


def test_a_node_that_leaves_the_policy_does_not_test_its_new_values() -> None:
    site = site_on_stable_revision({"sip": OLD})
    site.edit({"sip": NEW}, tags=["other"])
    assert site.policy_status().partial_reason == "the revision does not select the node"


def test_a_step_stays_partial_after_the_override_is_removed() -> None:
    site = site_on_stable_revision({"sip": OLD})
    site.override(sip=component_spec("1.0"))
    site.edit({"sip": NEW})
    site.step()
    site.override()
    step = find_step(site.node.record, name_of("base"))
    assert step is not None
    assert (step.is_partial, site.policy_status().partial_reason) == (True, "")
