"""The console's release tests show either the process tests' federation, `stage`, or an in-process `fleet`."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page

from tests.fleet.fleet import Fleet
from tests.process.console.conftest import browser, stage
from tests.release.console.in_process import open_console, run_fleet

__all__ = ["browser", "stage"]


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    """A new in-process federation on the virtual clock."""
    with run_fleet(tmp_path) as fleet:
        yield fleet


@pytest.fixture
def console(browser: Browser, fleet: Fleet) -> Iterator[Page]:
    """The administrator's console for the root of `fleet`."""
    with open_console(browser, fleet) as page:
        yield page
