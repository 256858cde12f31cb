"""The SQLite log's leader lock across processes."""

import asyncio
import sys
from pathlib import Path

from controller.eventlog.sqlite_log import SqliteLog
from tests.support.processes.starter import ProcessStarter

NONCE = bytes(range(16))
PATIENCE_S = 60.0

HOLD_THE_LOCK = """
import asyncio, pathlib, sys
from controller.eventlog.sqlite_log import SqliteLog

async def main():
    log = SqliteLog(pathlib.Path(sys.argv[1]), "uuid")
    await log.open(bytes(16))
    lease = await log.campaign("doomed", 5)
    await log.append(lease.leadership, await log.head(), b"by the doomed leader")
    print("leader", flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


async def test_leader_lock_is_released_immediately_when_the_process_is_killed(
    start_process: ProcessStarter, tmp_path: Path
) -> None:
    path = tmp_path / "shared.db"
    doomed = start_process("doomed", [sys.executable, "-c", HOLD_THE_LOCK, path], cwd=Path(__file__).parents[3])
    await asyncio.to_thread(doomed.wait_for_log, "leader")
    log = SqliteLog(path, "uuid")
    await log.open(NONCE)
    assert await log.current_leader() == "doomed"
    doomed.kill()
    assert await log.current_leader() is None
    async with asyncio.timeout(PATIENCE_S):
        lease = await log.campaign("heir", 5)
    head = await log.append(lease.leadership, await log.head(), b"by the heir")
    assert head.next_offset == 2
    await log.close()
