"""Fixtures for the console tests: a sample federation and a browser."""

import shutil
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser

from tests.process.console.stage import SampleFederation, run_sample_federation
from tools.lab.browser import chromium


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SampleFederation]:
    """A federation for one module, so that no test depends on which others its worker has run."""
    with run_sample_federation(tmp_path_factory.mktemp("stage")) as stage:
        yield stage


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Chromium. It is module-scoped, because its event loop would block asynchronous tests."""
    # The headless shell has the same engine, but uses less CPU time per window and page.
    with chromium(shutil.which("chromium-headless-shell") or "chromium") as browser:
        yield browser
