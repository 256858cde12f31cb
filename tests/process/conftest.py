"""End-to-end tests run real processes, which talk over real sockets."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests import forked_programs
from tools.lab import federation as local_federation


@pytest.fixture(autouse=True, scope="module")
def _quick_starts() -> Iterator[None]:
    """Federations start their programs without importing them again."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(local_federation, "start_process", forked_programs.start_process)
        yield
