"""Loads pages of a real console in the background, as an operator who watches the fleet would."""

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlencode, urljoin

import httpx

from tools.benchmarks.deployment import CALL_TIMEOUT_S, Deployment
from tools.benchmarks.growth.common import Figures, repeat_in_background
from tools.benchmarks.report import percentile, print_progress
from tools.benchmarks.reports import ROOT
from tools.lab.waiting import wait_until

#: After a failover, no node is `LIVE` until its zone has reconnected to the new leader.
_FILTER = "version < 1.4.8 AND tags:rack-2 AND (mode = LIVE OR last_known_mode = LIVE)"

#: Each page's path, and a string that the page contains only if it shows the fleet.
_PAGES = {
    "overview": (f"/domains/{ROOT}", "/domains/z0"),
    "list": (f"/domains/{ROOT}/nodes?{urlencode({'filter': _FILTER})}", "/nodes/site-"),
}

PAUSE_S = 10.0


class ConsoleProbe:
    """Records the latency and failures of the overview and of a filtered node list."""

    def __init__(self, browser: httpx.Client) -> None:
        self._browser = browser
        self._lock = threading.Lock()
        self._latencies_s: dict[str, list[float]] = {page: [] for page in _PAGES}
        self._failures = 0

    def load_pages(self) -> None:
        """Loads each page once."""
        with self._lock:
            for page, (path, expected) in _PAGES.items():
                started_s = time.monotonic()
                try:
                    text = self._browser.get(path).raise_for_status().text
                    problem = "" if expected in text else "the page does not show the fleet"
                except httpx.HTTPError as error:
                    problem = repr(error)
                self._latencies_s[page].append(time.monotonic() - started_s)
                if problem:
                    self._failures += 1
                    print_progress(f"  the console's {page} failed: {problem}")

    def finish_phase(self, phase: str) -> Figures:
        """Loads the pages once more, and yields the results since the previous phase."""
        self.load_pages()
        with self._lock:
            latencies_s, self._latencies_s = self._latencies_s, {page: [] for page in _PAGES}
            failures, self._failures = self._failures, 0
        yield f"{phase}_pages", sum(map(len, latencies_s.values()))
        yield f"{phase}_failed_pages", failures
        for page, values in latencies_s.items():
            yield f"{phase}_{page}_median_s", percentile(values, 50)
            yield f"{phase}_{page}_max_s", max(values)


@contextmanager
def probe_console(deployment: Deployment) -> Iterator[ConsoleProbe]:
    """Starts a console for the root's replicas, and loads its pages every `PAUSE_S` until the block ends."""
    with open_console(deployment) as browser:
        probe = ConsoleProbe(browser)
        with repeat_in_background(probe.load_pages, PAUSE_S):
            yield probe


@contextmanager
def open_console(deployment: Deployment) -> Iterator[httpx.Client]:
    """Starts a console for the root's replicas as the program "console", and provides a signed-in client."""
    context = deployment.context(ROOT)
    cli = [sys.executable, "-P", "-m", "souverix.cli.main"]
    log = deployment.start_program(
        "console", [*cli, "--server", context.server, "--tls", context.tls, "console"]
    ).log_path
    wait_until(lambda: "\n" in log.read_text(), "the console's URL")
    url = log.read_text().split()[0]
    with httpx.Client(
        base_url=urljoin(url, "/"), follow_redirects=True, timeout=CALL_TIMEOUT_S, trust_env=False
    ) as browser:
        browser.get(url).raise_for_status()
        yield browser
