"""Which errors restart a leader task."""

import asyncio
from unittest import mock

import pytest

from controller.replica import retrying_commits
from federation.errors import SigningKeyNotActive
from federation.rules.keys import KEY_SUPERSEDED, KEY_UNKNOWN
from federation.writes.signing_blocked import signing_blocked_error


async def test_a_task_waits_only_for_a_key_whose_grant_can_still_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retrying_commits, "KEY_RETRY_S", 0)
    task = mock.AsyncMock(side_effect=map(signing_blocked_error, (KEY_UNKNOWN, KEY_SUPERSEDED)))

    with pytest.RaisesGroup(SigningKeyNotActive) as exc_info:
        await retrying_commits.run_with_retries(task, mock.Mock(), asyncio.Event())

    [error] = exc_info.value.exceptions
    assert isinstance(error, SigningKeyNotActive)
    assert error.metadata["why"] == KEY_SUPERSEDED


async def test_a_task_is_also_restarted_if_the_error_comes_from_its_task_group() -> None:
    error = ExceptionGroup("task group", [signing_blocked_error(KEY_UNKNOWN)])
    task = mock.AsyncMock(side_effect=[error, None])

    await retrying_commits.run_with_retries(task, mock.Mock(), asyncio.Event())

    assert task.await_count == 2


async def test_timeouts_work_in_a_task_that_restarts_after_its_task_group_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the failed group left its parent task marked as cancelled, `asyncio.timeout` would raise `CancelledError`."""
    monkeypatch.setattr(retrying_commits, "KEY_RETRY_S", 0.01)
    child = mock.AsyncMock(side_effect=[signing_blocked_error(KEY_UNKNOWN), None])

    async def task(_: object) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await asyncio.Event().wait()
        async with asyncio.TaskGroup() as group:
            group.create_task(child())

    await retrying_commits.run_with_retries(task, mock.Mock(), asyncio.Event())

    assert child.await_count == 2
