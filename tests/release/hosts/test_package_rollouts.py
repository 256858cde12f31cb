"""A rollout of Debian packages, with a real agent and apt."""

import pytest

from tests.process.rollout_sites import TO_2
from tests.process.rollout_sites import federation as federation
from tests.process.rollout_sites import site as site
from tests.process.shipped_updaters import PACKAGES, wrap_updater
from tests.process.updated_nodes import AgentSite
from tests.support.processes.machine import Machine
from tests.support.small_disk import can_mount


def test_grouped_packages_are_rolled_back_and_undone_together(site: AgentSite) -> None:
    if not can_mount(site.federation.directory):
        pytest.skip("needs the permission to mount")
    with Machine(site.federation.directory) as machine:

        def installed() -> list[str]:
            return machine.run("dpkg-query", "--show", "app", "app-common").split()[1::2]

        machine.run("sh", "-ec", PACKAGES)
        updater = wrap_updater(site, "apt", *machine.enter, "env", "DIRECTORY=", "PACKAGE=app")
        node = site.add_node(updater=updater, check="dpkg-query --show app | grep -v 3.0")
        site.adopt()
        good = site.roll_out("app", *TO_2)
        good.wait_for_state("COMPLETED", succeeded=1)
        assert installed() == ["2.0", "2.0"]
        site.roll_out("app", "--version", "app=3.0").wait_for_state("PAUSED", failed=1)
        assert installed() == ["2.0", "2.0"]
        good.undo().wait_for_state("COMPLETED", unchanged=1)
        good.do("undo", "--to-revision", good.revisions()[-1])
        good.wait_for_state("COMPLETED", succeeded=1)
        assert installed() == ["1.0", "1.0"]
        node.stop()
