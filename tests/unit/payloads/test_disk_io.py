"""Cancelling disk I/O leaks no file."""

import asyncio
import io
from unittest.mock import patch

import pytest

from souverix.payloads.files import run_disk_io


async def test_a_file_that_is_opened_for_a_cancelled_task_is_closed() -> None:
    file = io.BytesIO()
    loop = asyncio.get_running_loop()
    future: asyncio.Future[io.BytesIO] = loop.create_future()
    with patch.object(loop, "run_in_executor", return_value=future):
        task = asyncio.create_task(run_disk_io(lambda: file))
        await asyncio.sleep(0)

    task.cancel()
    future.set_result(file)
    with pytest.raises(asyncio.CancelledError):
        await task

    assert file.closed
