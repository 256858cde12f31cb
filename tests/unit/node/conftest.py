from collections.abc import Iterator

import pytest

from tests.unit.node.agent_fixtures import AFTER_TEST


@pytest.fixture(autouse=True)
def _close_databases() -> Iterator[None]:
    with AFTER_TEST:
        yield
