"""Keeps the updating process running, where no service does."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from souverix.node.clock import wait_for_any
from souverix.node.logs import EventLog

RESTART_S = 5.0
"""Pause before the updating process is started again after it ended unexpectedly."""

END_GRACE_S = 5.0
"""How long the agent waits for the end of the updating process. An update can take longer, and goes on."""


async def supervise_updater(settings_file: Path, state_dir: Path, stop: asyncio.Event) -> None:
    """Runs the updating process until `stop` is set. It then ends after the step that it is doing."""
    program = (sys.executable, "-P", "-m", "souverix.node.updates")
    arguments = (str(settings_file), str(state_dir), "--with-agent")
    while not stop.is_set():
        process = await asyncio.create_subprocess_exec(
            *program, *arguments, stdin=asyncio.subprocess.PIPE, start_new_session=True
        )
        ended = asyncio.create_task(process.wait())
        stopped = asyncio.create_task(stop.wait())
        await asyncio.wait((ended, stopped), return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if ended.done():
            EventLog().error("updater_exited", exit_code=process.returncode)
            await wait_for_any(stop, timeout_s=RESTART_S)
        elif process.stdin is not None:
            process.stdin.close()  # This program may go on for long, to wipe the node.
            await asyncio.wait((ended,), timeout=END_GRACE_S)
        ended.cancel()
