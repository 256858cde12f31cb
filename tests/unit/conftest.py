"""Asynchronous unit tests run on the virtual clock."""

import inspect

import pytest


@pytest.fixture(autouse=True)
def _clock_for_coroutines(request: pytest.FixtureRequest) -> None:
    if inspect.iscoroutinefunction(request.function):
        request.getfixturevalue("clock")
