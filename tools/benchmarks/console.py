"""Benchmark: the console with a large fleet behind it: how soon a page is there, how large it is, how soon a change is
seen, and what open sessions cost.

`python -m benchmarks console` uses 100,000 nodes, `python -m tools.benchmarks.console 1000000` any number. The log is
written first (`fleet_log`). Chromium opens each page with an empty cache. The baselines are the list of nodes in
Consul's console, the same list by a gRPC call, and a page of one word.

`python -m tools.benchmarks.console 100000 PYTHON` only compares the first screen with that of another build, whose
interpreter is PYTHON. Each build has its own controller and console, and they take turns.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
from playwright.sync_api import Browser, StorageState, ViewportSize

from souverix.client import Client, Context
from souverix.console.lists import PAGE_SIZE
from souverix.console.live import TICK_S
from souverix.v1 import node_pb2
from tools.benchmarks import consul
from tools.benchmarks.client import desired_state
from tools.benchmarks.fleet import fleet, node_name
from tools.benchmarks.fleet_log import give_fleet
from tools.benchmarks.queries import START_TIMEOUT_S, wait_until_read
from tools.benchmarks.report import RUNS, Measure, line, report, say
from tools.benchmarks.resident import cost
from tools.lab.browser import chromium
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.processes import RunningProcess

#: Default number of nodes.
NODES = 100_000

DOMAIN = "global"

#: What is opened, by the name of the page.
PAGES = {"overview": "/", "domain": "/domains/region-00", "nodes": f"/domains/{DOMAIN}/nodes"}

SESSIONS = 100

#: Turns of a comparison. Single times differ by more than the fifth that is to be told.
TURNS = 21

SCREEN = ViewportSize(width=1440, height=900)

#: Seconds for which the console is measured without sessions and with them.
OPEN_S = 20.0

#: Seconds between a new window and its first page. Meanwhile the browser keeps both processors busy: it starts a
#: process for this window, and ends that of the last one.
BROWSER_SETTLES_S = 1.0

#: When the browser first drew something of the page, in milliseconds, and how many bytes it got.
_FIRST_CONTENT = """() => {
    const drawn = performance.getEntriesByName("first-contentful-paint")[0];
    const bytes = performance.getEntries().reduce((sum, each) => sum + (each.transferSize || 0), 0);
    return drawn && [drawn.startTime, bytes];
}"""


def run(nodes: int = NODES) -> dict[str, Any]:
    """Returns the time to the first content of the list of nodes. `rows` has all results with their targets."""
    with tempfile.TemporaryDirectory(prefix="souverix-console-") as path:
        consul_ms = consul.list_ms(Path(path))
    say(f"console: the first node of the list in Consul after {min(consul_ms):.0f} ms")
    with _running(nodes) as (federation, console):
        return _measure(federation, console, nodes, consul_ms)


def compare(nodes: int, python: str) -> dict[str, Any]:
    """Returns the time to the first content of the first screen, beside that of the build which `python` runs."""
    with _running(nodes) as (_, ours), _running(nodes, python) as (_, other), chromium() as browser:
        pages = [
            (_sign_in(browser, _address(console)), _address(console).partition("/?")[0] + page)
            for console, page in ((other, "/"), (ours, "/"), (ours, f"/domains/{DOMAIN}/graph"))
        ]
        turns = [[_open(browser, *page) for page in pages] for _ in range(TURNS)]
    before, first, graph = ([ms for ms, _ in runs] for runs in zip(*turns, strict=True))
    measures = (
        Measure("first content", "ms", round(1.2 * statistics.median(before)), first, before),
        Measure("size", "KB", 150, [turns[-1][1][1] / 1000], [turns[-1][0][1] / 1000]),
        Measure("first content, graph", "ms", round(2 * statistics.median(first)), graph, first),
    )
    rows = [each.row() for each in measures]
    return report("console", "ms", first, {"the other build": before}, nodes=nodes, rows=rows)


@contextmanager
def _running(
    nodes: int, python: str = sys.executable
) -> Iterator[tuple[LocalFederation, RunningProcess]]:
    """Runs a controller that knows all nodes, and its console."""
    plan = DomainPlan(DOMAIN, kind="global", level="global", log="sqlite")
    with (
        tempfile.TemporaryDirectory(prefix="souverix-console-") as path,
        LocalFederation(Path(path), [plan]) as federation,
    ):
        federation.start_all()
        events = give_fleet(federation, DOMAIN, fleet(nodes, int(time.time())))
        say(f"console: a log of {events:,} events is made")
        federation.start_controller(DOMAIN, python=python)
        federation.wait_for_master(DOMAIN, START_TIMEOUT_S)
        server = federation.address(DOMAIN)
        wait_until_read(server, nodes)
        say("console: the controller has read all nodes")
        command = [python, "-P", "-m", "souverix.cli.main", "--server", server, "console"]
        yield federation, federation.start_program("console", command)


def _measure(
    federation: LocalFederation, console: RunningProcess, nodes: int, consul_ms: list[float]
) -> dict[str, Any]:
    """Measures the console at a controller that knows all nodes."""
    home = _address(console)
    content = {name: Measure(f"first content, {name}", "ms", 300) for name in PAGES}
    size = {name: Measure(f"size, {name}", "KB", 150) for name in PAGES}
    change = Measure("a change on the screen", "s", 1.5)
    listed_ms: list[float] = []
    with chromium() as browser:
        cookies = _sign_in(browser, home)
        for _ in range(RUNS):
            for name, page in PAGES.items():
                drawn_ms, size_bytes = _open(browser, cookies, home.partition("/?")[0] + page)
                content[name].runs.append(drawn_ms)
                size[name].runs.append(size_bytes / 1000)
                content[name].plain.append(_open(browser, cookies, "data:text/html,nothing")[0])
            listed_ms.append(_list_ms(federation))
        change.runs = _change(browser, home, federation)
    processor = Measure(f"{SESSIONS} sessions, processor", "% of a core", 25)
    memory = Measure(f"{SESSIONS} sessions, memory", "MB", 20)
    idle_share, _ = asyncio.run(_cost(console, home, 0))
    share, grown_bytes = asyncio.run(_cost(console, home, SESSIONS))
    processor.runs.append(100 * (share - idle_share))
    memory.runs.append(grown_bytes / 1e6)
    rows = [each.row() for each in (*content.values(), *size.values(), change, processor, memory)]
    for row in rows:
        mark = "" if row["reached"] else ", MISSED"
        say(
            f"console: {row['measure']}: {row['value']} {row['unit']} (target {row['target']}{mark})"
        )
    listing = content["nodes"]
    baseline = {
        f"Consul, {consul.NODES:,} nodes": consul_ms,
        "the same list by a gRPC call": listed_ms,
        "a page of one word": listing.plain,
    }
    return report("console", "ms", listing.runs, baseline, nodes=nodes, rows=rows)


def _address(console: RunningProcess) -> str:
    """Waits for the address with the key, which the console prints."""
    while not (printed := console.log_path.read_text()).endswith("\n"):
        time.sleep(0.1)
    return printed.strip()


def _sign_in(browser: Browser, home: str) -> StorageState:
    """Returns the cookies of somebody who has opened the address with the key."""
    with browser.new_context() as context:
        context.new_page().goto(home)
        return context.storage_state()


def _open(browser: Browser, cookies: StorageState, page: str) -> tuple[float, float]:
    """Opens a page with an empty cache. Returns the milliseconds until its first content, and its bytes."""
    with browser.new_context(storage_state=cookies, viewport=SCREEN) as context:
        opened = context.new_page()
        time.sleep(BROWSER_SETTLES_S)
        answer = opened.goto(page)
        opened.evaluate("document.fonts.ready.then(() => true)")
        assert answer is None or answer.ok
        found = opened.wait_for_function(_FIRST_CONTENT).json_value()
        return found[0], found[1]


def _list_ms(federation: LocalFederation) -> float:
    """Asks for the list that the page of nodes shows."""
    request = node_pb2.ListNodesRequest(domain=DOMAIN, include_subtree=True, page_size=PAGE_SIZE)
    with Client(Context(server=federation.address(DOMAIN))) as client:
        client.call(node_pb2.ListNodesRequest(page_size=1))  # Connects.
        began_s = time.perf_counter()
        assert len(client.call(request).nodes) == PAGE_SIZE
        return (time.perf_counter() - began_s) * 1000


def _change(browser: Browser, home: str, federation: LocalFederation) -> list[float]:
    """Declares versions of a node whose page is open. Returns the seconds until each is on the screen."""
    name, taken_s = f"nodes/{node_name(1)}", []
    address = Context(server=federation.address(DOMAIN))
    with browser.new_context() as context, Client(address) as client:
        page = context.new_page()
        page.goto(home)
        page.goto(home.partition("?")[0] + name)
        for run in range(RUNS):
            version = f"9.{run}.1"
            node = node_pb2.Node(name=name, desired_state=desired_state(version))
            began_s = time.perf_counter()
            client.call(node_pb2.UpdateNodeRequest(node=node))
            page.get_by_text(version).first.wait_for()
            taken_s.append(time.perf_counter() - began_s)
    return taken_s


async def _cost(console: RunningProcess, home: str, sessions: int) -> tuple[float, float]:
    """Opens sessions. Returns the share of a core that the console uses, and by how many bytes it has grown."""
    limits = httpx.Limits(max_connections=None)
    async with (
        httpx.AsyncClient(
            base_url=home.partition("?")[0],
            limits=limits,
            timeout=OPEN_S,
            follow_redirects=True,
            trust_env=False,
        ) as client,
        asyncio.TaskGroup() as tasks,
    ):
        await client.get(home)

        async def follow(page: str) -> None:
            shown = ""
            while True:
                answer = await client.get("/live", params={"page": page, "shown": shown})
                shown = answer.raise_for_status().headers.get("Page-Digest", shown)
                await asyncio.sleep(TICK_S)

        before = cost(console.pid)
        pages = list(PAGES.values())
        open_pages = [tasks.create_task(follow(pages[n % len(pages)])) for n in range(sessions)]
        # Not counted: the opening of the sessions.
        await asyncio.sleep(OPEN_S / 4)
        began = cost(console.pid)
        await asyncio.sleep(OPEN_S)
        ended = cost(console.pid)
        for each in open_pages:
            assert not each.done()
            each.cancel()
    return (ended.cpu_s - began.cpu_s) / OPEN_S, ended.resident_bytes - before.resident_bytes


if __name__ == "__main__":
    count = int(sys.argv[1]) if len(sys.argv) > 1 else NODES
    print(line(compare(count, sys.argv[2]) if len(sys.argv) > 2 else run(count)), flush=True)
