"""What a person's console shows, and where its links lead."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from souverix.client import AsyncClient, Context, Refused, StatusCode
from souverix.console import live
from souverix.console.app import MAX_CONCURRENT_LOADS, Console, Renderer, local_address
from souverix.v1 import conflict_pb2

CONFLICTS = "/domains/global/conflicts"


@pytest.mark.parametrize(
    "address", ["//evil.example", "/\\evil.example", "/\t/evil.example", "/\n\\evil.example", "x:"]
)
def test_the_way_back_does_not_lead_to_another_host(address: str) -> None:
    assert local_address(address) == "/"
    assert local_address(CONFLICTS) == CONFLICTS


async def test_a_conflict_is_shown_with_why_its_winner_won(monkeypatch: pytest.MonkeyPatch) -> None:
    async def call(*_: object) -> Any:
        values = [conflict_pb2.ConflictValue(winner=True)]
        conflict = conflict_pb2.Conflict(values=values, win_explanation="it was written later")
        return conflict_pb2.ListConflictsResponse(conflicts=[conflict])

    monkeypatch.setattr(AsyncClient, "call", call)
    console = Console(AsyncClient(Context(server="127.0.0.1:1")), Renderer())
    async for html in console.follow(CONFLICTS):
        if html:
            assert "It won because it was written later." in html
            break


async def test_what_was_known_is_not_shown_after_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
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
            raise Refused(answer, "no", "", "")
        return answer

    monkeypatch.setattr(AsyncClient, "call", call)
    monkeypatch.setattr(live, "TICK_S", 0)
    console = Console(AsyncClient(Context(server="127.0.0.1:1")), Renderer())
    shown = []
    async for html in console.follow(CONFLICTS):
        if html:
            shown.append("None are open" in html)
        if len(shown) == 4:
            break
    assert shown == [True, True, False, False]


async def test_an_open_page_is_alive_while_the_controller_is_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    waiting = []

    async def call(*_: object) -> None:
        waiting.append(asyncio.current_task())
        await asyncio.Event().wait()

    monkeypatch.setattr(AsyncClient, "call", call)
    monkeypatch.setattr(live, "TICK_S", 0.001)
    console = Console(AsyncClient(Context(server="127.0.0.1:1")), Renderer())
    pages = [console.follow(f"{CONFLICTS}?{number}") for number in range(2 * MAX_CONCURRENT_LOADS)]
    for _ in range(3):
        assert [await anext(page) for page in pages] == [""] * len(pages)
    assert len(waiting) == MAX_CONCURRENT_LOADS, "one person does not use up the program"


async def test_an_open_page_ends_when_the_person_signs_out_while_it_is_made(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def call(*_: object) -> None:
        raise asyncio.CancelledError  # as gRPC does when the client is closed

    monkeypatch.setattr(AsyncClient, "call", call)
    console = Console(AsyncClient(Context(server="127.0.0.1:1")), Renderer())
    assert [html async for html in console.follow(CONFLICTS)] == []
