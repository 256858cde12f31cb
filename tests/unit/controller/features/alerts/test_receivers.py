"""Tests that an export failure does not crash the controller."""

import asyncio
from typing import Any

import pytest

from controller.features.alerts import receivers
from controller.features.alerts.receivers import SupervisedExport
from controller.scheduling.tasks import cancel_and_wait


class FailingExport:
    """An export that fails once."""

    name = "webhook/x"

    def __init__(self) -> None:
        self.runs = 0
        self.works = asyncio.Event()

    def delivery_delay_s(self) -> float:
        return 0.0

    async def run(self, journal: Any) -> None:
        self.runs += 1
        if self.runs == 1:
            raise ValueError("a fault")
        self.works.set()
        await asyncio.Event().wait()


async def test_failed_export_is_counted_and_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receivers, "RESTART_DELAY_S", 0.01)
    counted: list[tuple[float, str]] = []
    export, journal = FailingExport(), Any
    task = asyncio.create_task(
        SupervisedExport(export, lambda value, *names: counted.append((value, *names))).run(journal)
    )
    async with asyncio.timeout(30):
        await export.works.wait()
    assert counted == [(1, "webhook/x")]
    await cancel_and_wait(task)
