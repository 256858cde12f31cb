"""Supervises the updater service as a child process, on nodes where no service manager runs it."""

import asyncio
import sys
from pathlib import Path

from souverix.node.clock import wait_for_any
from souverix.node.logs import EventLog

RESTART_S = 5.0
"""Delay before restarting the updater service after an unexpected exit."""

STOP_GRACE_S = 5.0
"""How long a stopping agent waits for the updater service to exit. A longer update step keeps running."""


async def supervise_updater(settings_file: Path, state_dir: Path, stop: asyncio.Event) -> None:
    """Runs the updater service until `stop` is set. The service then exits after its current step."""
    command = (sys.executable, "-P", "-m", "souverix.node.updates")
    arguments = (str(settings_file), str(state_dir), "--with-agent")
    while not stop.is_set():
        process = await asyncio.create_subprocess_exec(
            *command, *arguments, stdin=asyncio.subprocess.PIPE, start_new_session=True
        )
        exit_task = asyncio.create_task(process.wait())
        stop_task = asyncio.create_task(stop.wait())
        await asyncio.wait((exit_task, stop_task), return_when=asyncio.FIRST_COMPLETED)
        stop_task.cancel()
        if exit_task.done():
            EventLog().error("updater_exited", exit_code=process.returncode)
            await wait_for_any(stop, timeout_s=RESTART_S)
        elif process.stdin is not None:
            process.stdin.close()  # The agent may keep running for a long time to wipe the node.
            await asyncio.wait((exit_task,), timeout=STOP_GRACE_S)
        exit_task.cancel()
