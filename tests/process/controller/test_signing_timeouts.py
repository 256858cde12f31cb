"""Signing requests time out while the signing thread is blocked, which the virtual clock cannot simulate."""

import asyncio
import threading

import pytest

from controller.pki import signing_queue
from controller.pki.signing_queue import MAX_WAITING, SigningQueue


async def test_signing_queue_has_a_size_limit_and_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signing_queue, "MAX_WAIT_S", 0.01)
    queue, back = SigningQueue(), threading.Event()
    begun: list[bool] = []
    calls = [queue.run(lambda: begun.append(back.wait())) for _ in range(MAX_WAITING + 1)]
    *late, surplus = await asyncio.gather(*calls, return_exceptions=True)
    monkeypatch.setattr(signing_queue, "MAX_WAIT_S", 60)
    back.set()
    assert all("signing timed out after" in str(error) for error in late)
    assert "signing requests are already queued" in str(surplus)
    assert "too slow" in queue.problem
    # Nothing more is signed for callers that have timed out.
    assert await queue.run(len, begun) <= 1
