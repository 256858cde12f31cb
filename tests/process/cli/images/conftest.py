"""A scripted registry, and a user who has no logins and no proxy."""

from collections.abc import Iterator

import pytest

from tests.unit.cli.images.conftest import _new_user
from tests.unit.cli.images.scripted_registry import ScriptedRegistry, scripted_registry

__all__ = ["_new_user"]


@pytest.fixture
def scripted() -> Iterator[ScriptedRegistry]:
    with scripted_registry() as server:
        yield server
