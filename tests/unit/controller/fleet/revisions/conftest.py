"""The controllers upstream of, at and downstream of the policy's domain."""

import pytest

from tests.support.fakes.memory_controller import child_controller, root_controller
from tests.unit.controller.fleet.revisions.policy_editor import OWNER, PolicyEditor


@pytest.fixture
def root() -> PolicyEditor:
    return PolicyEditor(root_controller())


@pytest.fixture
def owner(root: PolicyEditor) -> PolicyEditor:
    """The policy's master-of-record. Its clock is behind, so its concurrent writes are the earlier ones."""
    site = PolicyEditor(child_controller(root.controller, "region-control", OWNER))
    root.controller.now_ms += 1000
    return site


@pytest.fixture
def zone(owner: PolicyEditor) -> PolicyEditor:
    site = PolicyEditor(child_controller(owner.controller, "zone-control", "zone"))
    site.controller.now_ms += 1000
    return site
