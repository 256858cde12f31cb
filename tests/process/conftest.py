"""End-to-end tests run real processes, which talk over real sockets."""

import time
from collections.abc import Iterator

import pytest

from tests.support.processes import forked_programs
from tools.lab import federation as local_federation
from tools.lab.waiting import DEADLINE_S, wait_until


@pytest.fixture(autouse=True, scope="module")
def _quick_starts() -> Iterator[None]:
    """Makes federations fork their programs, which saves the import time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(local_federation, "start_process", forked_programs.start_process)
        yield


@pytest.fixture
def same_day() -> None:
    """Delays a test that would run across midnight UTC, when daily volumes and monthly reports start over."""
    day_s = 24 * 3600
    wait_until(lambda: time.time() % day_s < day_s - DEADLINE_S, "midnight", 2 * DEADLINE_S)
