"""Task supervision, and the rule that no task or thread starts without it."""

import asyncio
import re
import time
from itertools import pairwise
from pathlib import Path

import pytest

from souverix.node.logs import EventFormatter
from souverix.tasks import restart_on_failure, spawn
from tests.support.clock import Clock

ROOT = Path(__file__).resolve().parents[2]

#: Starts a task or a thread. A task that only waits for an event or a process cannot fail.
DIRECT_START = re.compile(
    r"(?:(?:asyncio|loop|loop\(\))\.create_task|\bensure_future|\bThread)\((?![\w.]+\.wait\(\)\))"
)

AWAITED = "the code that starts it reads its result"

#: The number of direct starts in each file, and who handles their failures.
REVIEWED = {
    "controller/eventlog/embedded_etcd.py": (1, AWAITED),
    "controller/eventlog/etcd/watch.py": (1, AWAITED),
    "controller/eventlog/etcd_reader.py": (3, AWAITED),
    "controller/features/alerts/audit_export.py": (2, AWAITED),
    "controller/features/peers/bundles.py": (2, AWAITED),
    "controller/features/replicas/replicator.py": (1, AWAITED),
    "controller/features/tunnels/api.py": (1, AWAITED),
    "controller/nodelink/session/agent_session.py": (3, AWAITED),
    "controller/replica/journal.py": (1, "the replica waits for Journal.failed"),
    "controller/replica/replica.py": (4, AWAITED),
    "controller/rpc/host.py": (2, "Host.failure stops the controller"),
    "controller/scheduling/tasks.py": (2, AWAITED),
    "controller/sync/bundle/exporter.py": (2, AWAITED),
    "controller/sync/bundle/importer.py": (1, AWAITED),
    "controller/telemetry/loop_monitor.py": (1, "Python prints it, and the lag becomes unknown"),
    "souverix/cli/completion.py": (1, "shell completion offers nothing"),
    "souverix/client/client.py": (1, "the renewal thread logs any failure and retries"),
    "souverix/console/live.py": (1, AWAITED),
    "souverix/dial/attempts.py": (1, AWAITED),
    "souverix/dial/forwarding.py": (1, AWAITED),
    "souverix/fleetsim/fleet.py": (1, AWAITED),
    "souverix/formats/backup/encryption.py": (1, AWAITED),
    "souverix/node/link/connection.py": (2, AWAITED),
    "souverix/node/link/dialled_call.py": (1, AWAITED),
    "souverix/node/updates/script_socket.py": (2, "the threads log failures, and the listener retries"),
    "souverix/node/updates/updater.py": (1, "the thread logs and retries"),
    "souverix/payloads/deltas.py": (1, AWAITED),
    "souverix/tasks.py": (2, "implements supervision"),
    "souverix/telemetry/buffer.py": (1, "the thread logs and retries"),
    "souverix/telemetry/exporting.py": (1, "the HTTP server reports a failed request and continues"),
    "souverix/tpm/device.py": (1, AWAITED),
}


def test_no_task_or_thread_is_unsupervised() -> None:
    """Use a `TaskGroup` or `souverix.tasks`. See "How background work runs" in docs/develop/code.md."""
    found = {
        str(path.relative_to(ROOT)): len(starts)
        for package in ("controller", "souverix")
        for path in (ROOT / package).rglob("*.py")
        if (starts := DIRECT_START.findall(path.read_text()))
    }
    assert found == {path: count for path, (count, _) in REVIEWED.items()}


async def fail() -> None:
    raise ValueError("broken")


async def test_a_failure_is_logged_with_its_traceback_and_handled(caplog: pytest.LogCaptureFixture) -> None:
    failures: list[Exception] = []
    task = spawn(fail(), on_failure=failures.append)
    await asyncio.wait([task])

    assert failures == [task.exception()]
    (line,) = map(EventFormatter().format, caplog.records)
    assert re.search("error background task failed task=fail .*Traceback.*ValueError: broken", line)


async def test_success_and_cancellation_are_not_failures(caplog: pytest.LogCaptureFixture) -> None:
    failures: list[Exception] = []
    tasks = [spawn(asyncio.sleep(0), on_failure=failures.append) for _ in range(2)]
    tasks[0].cancel()
    await asyncio.wait(tasks)

    assert (failures, caplog.records) == ([], [])


async def test_the_restart_delay_is_bounded_and_resets_after_a_long_run(
    clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    starts_s: list[float] = []

    async def work() -> str:
        starts_s.append(time.monotonic())
        if len(starts_s) == 9:
            clock.block(seconds=100)
        if len(starts_s) < 10:
            await fail()
        return "done"

    assert await restart_on_failure(work) == "done"
    intervals_s = [round(later - earlier, 1) for earlier, later in pairwise(starts_s)]
    assert intervals_s == [0.5, 1, 2, 4, 8, 16, 30, 30, 100.5]
    assert caplog.messages == ["background task failed; restarting"] * 9
