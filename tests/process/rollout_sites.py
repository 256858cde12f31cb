"""A federation with one site, for rollout tests with real agents."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.process.updated_nodes import TOP, AgentSite, new_site
from tests.support.processes.forked_programs import CONSTANTS
from tools.lab.federation import LocalFederation

TO_2 = ("--version", "app=2.0")


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[LocalFederation]:
    with (
        pytest.MonkeyPatch.context() as patch,
        LocalFederation(tmp_path / "federation", [TOP], admins=["user:bob"]) as running,
    ):
        patch.setitem(CONSTANTS, "souverix.node.work.components.POLL_S", 0.2)
        running.start_all()
        yield running


@pytest.fixture
def site(federation: LocalFederation) -> Iterator[AgentSite]:
    with new_site(federation, "site") as running_site:
        yield running_site
