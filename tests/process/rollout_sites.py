"""A federation that the rollout tests of a module share, with a site for each test."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest

from tests.forked_programs import CONSTANTS
from tests.process.updated_nodes import TOP, Site, new_site
from tools.lab.federation import LocalFederation

TO_2 = ("--target-version", "2.0")

#: Pauses that would be most of the time of these tests.
SHORTENED = (
    "controller.features.rollouts.reconciler.POLL_INTERVAL_S",
    "souverix.node.work.components.POLL_S",
)

_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    directory = tmp_path_factory.mktemp("rollouts")
    with (
        pytest.MonkeyPatch.context() as patch,
        LocalFederation(directory, [TOP], admins=["user:bob"]) as running,
    ):
        for name in SHORTENED:
            patch.setitem(CONSTANTS, name, 0.2)
        running.start_all()
        yield running


@pytest.fixture
def site(federation: LocalFederation) -> Iterator[Site]:
    with new_site(federation, f"site{next(_numbers)}") as found:
        yield found
