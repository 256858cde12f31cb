"""Tests the event loop monitor with a real thread and clock."""

import threading
import traceback
from types import FrameType

import pytest

from controller.telemetry.loop_monitor import LoopMonitor
from tools.lab.waiting import until


async def test_stall_is_logged_with_the_blocking_function(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    sampled, walk_stack = threading.Event(), traceback.walk_stack

    def sample(frame: FrameType) -> list[tuple[FrameType, int]]:
        frames = list(walk_stack(frame))
        sampled.set()
        return frames

    monkeypatch.setattr(traceback, "walk_stack", sample)
    monitor = LoopMonitor()
    with monitor.watch(lease_ttl_s=0.1):
        assert sampled.wait(60)
        await until(lambda: "event loop stalled" in caplog.messages, "the log line")
    record = caplog.records[caplog.messages.index("event loop stalled")]
    assert any("test_stall_is_logged" in frame for frame in vars(record)["stack"])
    assert monitor.max_lag_s
