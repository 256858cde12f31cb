"""Runs a console for a controller, and reads its pages as a browser does."""

import html
import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx

from tests.process.ctl import Ctl
from tools.lab.waiting import DEADLINE_S, wait_until


@contextmanager
def run_console(ctl: Ctl) -> Iterator[str]:
    """Runs the console, and yields the address that it prints."""
    process = ctl.start("console")
    assert process.stdout is not None
    try:
        yield process.stdout.readline().strip()
    finally:
        process.kill()
        process.communicate()


def http_client(address: str, roots: Path | None = None) -> httpx.Client:
    """Returns a client for the console at an address. It trusts only `roots`, as the host's CAs load slowly."""
    trusted = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if roots:
        trusted.load_verify_locations(roots)
    return httpx.Client(
        base_url=address.partition("?")[0],
        verify=trusted,
        follow_redirects=True,
        timeout=DEADLINE_S,
        # The console can close an idle connection just when a request is sent. Unlike a browser, httpx then fails.
        limits=httpx.Limits(max_keepalive_connections=0),
    )


class ConsoleUser:
    """A user's HTTP session with the console."""

    def __init__(self, browser: httpx.Client) -> None:
        self._browser = browser

    def read(self, page: str) -> str:
        return visible_text(self._browser.get(page))

    def ask(self, action: str, **form: str) -> str:
        """Opens an action, and returns its preview."""
        return visible_text(self._browser.get(f"/do/{action}", params=form))

    def do(self, action: str, **form: str) -> str:
        """Confirms an action, and returns the page that follows."""
        asked = self._browser.get(f"/do/{action}", params=form)
        sent = {**form_fields(asked), "reason": "a test", **form}
        return visible_text(self._browser.post(f"/do/{action}", data=sent))


def wait_for_update(browser: httpx.Client, page: str, expected: str) -> str:
    """Polls for updates like an open page until the expected text appears. Returns the page's full text."""

    def updated() -> str:
        text = visible_text(browser.get("/live", params={"page": page}))
        return text if expected in text else ""

    return wait_until(updated, expected)


def form_fields(page: httpx.Response) -> dict[str, str]:
    """Returns the fields that a browser submits for the first button of a page's form."""
    patterns = (
        r'<(?:input|button) (?!type="checkbox")[^>]*name="([\w-]+)"[^>]* value="([^"]*)"',
        r'name="([\w-]+)"[^>]* value="(yes)" checked',
        r'<textarea [^>]*name="([\w-]+)"[^>]*>([^<]*)',
        r'(?s)<select [^>]*name="([\w-]+)"(?:(?!</select).)*value="([^"]*)" selected',
    )
    return {name: html.unescape(value) for pattern in patterns for name, value in re.findall(pattern, page.text)}


def visible_text(page: httpx.Response) -> str:
    """Returns a page's text without markup."""
    return " ".join(html.unescape(re.sub(r"(?s)<style>.*?</style>|<[^>]+>", " ", page.text)).split())


@contextmanager
def open_user_console(ctl: Ctl) -> Iterator[ConsoleUser]:
    """Starts a personal console, and yields its user's session."""
    with run_console(ctl) as address, http_client(address) as browser:
        browser.get(address)
        yield ConsoleUser(browser)
