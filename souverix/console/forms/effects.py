"""Waits briefly for the effect of a write that controllers carry out afterwards, so that a notice can name it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from souverix.client import AsyncClient, ClientError

#: How long a person is kept waiting. Linked controllers need about a second.
MAX_WAIT_S = 4.0
POLL_INTERVAL_S = 0.2


async def read_until(
    client: AsyncClient, request: Any, holds: Callable[[Any], bool]
) -> tuple[Any, bool]:
    """Returns the last reply to a read, or None without any; and whether it fulfils a condition."""
    reply = None
    # The write is made, whether or not its effect can be read.
    with suppress(TimeoutError, ClientError):
        async with asyncio.timeout(MAX_WAIT_S):
            while not holds(reply := await client.call(request)):  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S)
            return reply, True
    return reply, False
