"""Console redirects, page caching and live updates."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from starlette.requests import Request

from souverix.client import ApiError, AsyncClient, Context, StatusCode
from souverix.console import live
from souverix.console.app import MAX_CONCURRENT_LOADS, Console, Renderer, sanitize_local_url
from souverix.v1 import conflict_pb2

CONFLICTS = "/domains/global/conflicts"


async def update(console: Console, page: str = CONFLICTS) -> str:
    """Polls once, as an open page does."""
    request = Request({"type": "http", "query_string": f"page={page}".encode()})
    return bytes((await console.update(request)).body).decode()


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "WAIT_S", 60)
    monkeypatch.setattr(live, "IDLE_TTL_S", 60)


@pytest.mark.parametrize(
    "address", ["//evil.example", "/\\evil.example", "/\t/evil.example", "/\n\\evil.example", "x:"]
)
def test_return_url_cannot_point_to_another_host(address: str) -> None:
    assert sanitize_local_url(address) == "/"
    assert sanitize_local_url(CONFLICTS) == CONFLICTS


async def test_cached_data_is_hidden_after_access_is_denied(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter(
        [
            conflict_pb2.ListConflictsResponse(),
            StatusCode.UNAVAILABLE,
            StatusCode.PERMISSION_DENIED,
            StatusCode.UNAVAILABLE,
        ]
    )

    async def call(*_: object) -> Any:
        answer = next(answers)
        if isinstance(answer, StatusCode):
            raise ApiError(answer, "no", "", "")
        return answer

    monkeypatch.setattr(AsyncClient, "call", call)
    monkeypatch.setattr(live, "TICK_S", 0)
    console = Console(AsyncClient(Context(server="127.0.0.1:1")), Renderer())
    shown = ["No open conflicts" in await update(console) for _ in range(4)]
    assert shown == [True, True, False, False]


async def test_open_page_stops_polling_after_access_is_denied(monkeypatch: pytest.MonkeyPatch) -> None:
    async def call(*_: object) -> None:
        raise ApiError(StatusCode.PERMISSION_DENIED, "no", "", "")

    monkeypatch.setattr(AsyncClient, "call", call)
    console = Console(AsyncClient(Context(server="127.0.0.1:1")), Renderer())
    request = Request({"type": "http", "query_string": f"page={CONFLICTS}".encode()})
    assert (await console.update(request)).status_code == 403


async def test_out_of_range_time_is_rejected() -> None:
    console = Console(AsyncClient(Context(server="127.0.0.1:1")), Renderer())
    assert "Invalid request" in await update(console, f"{CONFLICTS}?at=0001-01-01T00:00%252B10:00")


async def test_open_page_stays_live_while_the_controller_is_unresponsive(monkeypatch: pytest.MonkeyPatch) -> None:
    waiting = []

    async def call(*_: object) -> None:
        waiting.append(asyncio.current_task())
        await asyncio.Event().wait()

    monkeypatch.setattr(AsyncClient, "call", call)
    monkeypatch.setattr(live, "WAIT_S", 0.001)
    console = Console(AsyncClient(Context(server="127.0.0.1:1")), Renderer())
    pages = [f"{CONFLICTS}?{number}" for number in range(2 * MAX_CONCURRENT_LOADS)]
    for _ in range(3):
        assert [await update(console, page) for page in pages] == [""] * len(pages)
    assert len(waiting) == MAX_CONCURRENT_LOADS, "one person does not use up the program"


async def test_sign_out_during_rendering_discards_the_page_update(monkeypatch: pytest.MonkeyPatch) -> None:
    async def call(*_: object) -> None:
        raise asyncio.CancelledError  # as gRPC does when the client is closed

    monkeypatch.setattr(AsyncClient, "call", call)
    console = Console(AsyncClient(Context(server="127.0.0.1:1")), Renderer())
    assert await update(console) == ""


async def test_slow_page_is_rendered_once_for_all_windows_and_delivered_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "WAIT_S", 0)
    monkeypatch.setattr(live, "TICK_S", 0)
    made: list[asyncio.Future[str]] = []

    def render(address: str) -> asyncio.Future[str]:
        made.append(asyncio.Future())
        return made[-1]

    pages = live.LivePages(render)
    assert [await pages.content("/") for _ in range(7)] == [""] * 7
    (only,) = made
    only.set_result("content")
    assert await pages.content("/") == "content"
    pages.evict("/")
    assert await pages.content("/") == ""


@pytest.mark.parametrize(("takes_s", "period_s"), [(0.1, 1), (0.5, 3), (2, 5)])
async def test_slow_page_is_refreshed_less_often(
    monkeypatch: pytest.MonkeyPatch, takes_s: float, period_s: int
) -> None:
    now_s, starts = 0.0, []
    monkeypatch.setattr(live, "time", SimpleNamespace(monotonic=lambda: now_s))

    async def render(address: str) -> str:
        nonlocal now_s
        starts.append(now_s)
        now_s += takes_s
        return "content"

    pages = live.LivePages(render)
    while len(starts) < 2:
        assert await pages.content("/") == "content"
        now_s = int(now_s) + 1
    assert starts == [0, period_s]
