"""When a controller publishes its build."""

from controller.fleet.skew.builds import FIRST_BUILD, is_unpublished
from tests.support.fakes.memory_controller import ROOT, root_controller


def test_build_is_not_due_in_a_domain_without_a_controller() -> None:
    """A void can remove a controller's own join. Its records then do not count, so it would write them forever."""
    root = root_controller()
    root.declare("site", ROOT)

    assert is_unpublished(root.state, ROOT, FIRST_BUILD)
    assert not is_unpublished(root.state, "site", FIRST_BUILD)
