"""Waits briefly for an asynchronous write to take effect, so that the success message can report the result."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from souverix.client import AsyncClient, ClientError

#: The polling timeout. Connected controllers need about a second.
MAX_WAIT_S = 4.0
POLL_INTERVAL_S = 0.2


async def poll_until(client: AsyncClient, request: Any, condition: Callable[[Any], bool]) -> tuple[Any, bool]:
    """Repeats a read request until its reply satisfies `condition`, an error occurs, or `MAX_WAIT_S` has passed.

    Returns:
        The last reply (None if there was none), and whether it satisfies the condition.
    """
    reply = None
    # The write has already succeeded, so a failed read must not be reported as an error.
    with suppress(TimeoutError, ClientError):
        async with asyncio.timeout(MAX_WAIT_S):
            while not condition(reply := await client.call(request)):  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S)
            return reply, True
    return reply, False
