"""Debian's Chromium, for tests and screenshots of the console."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, ViewportSize, sync_playwright

from tools.lab.processes import find_program

WIDE = ViewportSize(width=1440, height=900)
PHONE = ViewportSize(width=390, height=844)

#: These flags stop the browser from contacting its vendor.
_QUIET = ("--disable-background-networking", "--disable-component-update", "--disable-sync")


@contextmanager
def chromium(program: str = "chromium") -> Iterator[Browser]:
    """Runs a headless browser."""
    with sync_playwright() as playwright:
        # As root, Chromium does not start with its sandbox.
        browser = playwright.chromium.launch(
            executable_path=find_program(program), args=_QUIET, chromium_sandbox=os.geteuid() != 0
        )
        yield browser
        browser.close()
