"""Starts the console, so that the tour can be followed in a browser."""

from __future__ import annotations

import asyncio
import sys
import urllib.request
from http.cookiejar import CookieJar
from pathlib import Path

from tools.tour.shell import certificate
from tools.tour.stage import GLOBAL, WAIT_S, CheckResult, TourEnvironment, expect


async def open_console(stage: TourEnvironment) -> None:
    """Starts the console of the root's administrator, and shows its address."""
    program = str(Path(sys.executable).parent / "souverixctl")
    tls = str(certificate(stage, GLOBAL))
    server = stage.federation.server(GLOBAL)
    command = [program, "--server", server, "--tls", tls, "console"]
    console = stage.federation.start_program("console", command)

    async def address() -> CheckResult[str]:
        printed = console.log_path.read_text()
        return CheckResult("the console is starting", value=printed.split()[0] if printed.endswith("\n") else None)

    console_url, _ = await stage.until("waiting for the console", address)
    page = await asyncio.to_thread(_read, console_url)
    expect("Needs attention" in page, f"unexpected console page: {page[:200]!r}")
    stage.display.say(f"follow along in the web console: {console_url}", style="bold")


def _read(address: str) -> str:
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(CookieJar()))
    with browser.open(address, timeout=WAIT_S) as reply:
        return str(reply.read().decode())
