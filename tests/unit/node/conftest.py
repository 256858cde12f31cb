from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.unit.node.made_up import AFTER_TEST


@pytest.fixture(autouse=True)
def _close_databases() -> Iterator[None]:
    with AFTER_TEST:
        yield
