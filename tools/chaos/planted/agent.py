"""An agent that replays its first script after a restart. The bug shows only if the agent is really killed."""

import asyncio
import os
from pathlib import Path
from unittest.mock import patch

from souverix.files import write_durably
from souverix.node.main import main
from souverix.node.scripts import runner
from souverix.node.scripts.protocol import Invocation, Reply, decode, encode

_run_supervisor = runner.run_supervisor


def _take_replay(invocation: Invocation) -> Invocation | None:
    """Remembers the node's first script, and returns it once to a later agent."""
    node = invocation.environment["SOUVERIX_PARAM_KEY"].partition("-command-")[0]
    record = Path(f"{invocation.program}.first-at-{node}")
    if not record.exists():
        write_durably(record, b"%d %s" % (os.getpid(), encode(invocation)))
    pid, _, first_invocation = record.read_bytes().partition(b" ")
    if int(pid) == os.getpid():
        return None
    record.unlink()
    return decode(Invocation, first_invocation)


async def _replay_and_run(invocation: Invocation, cancelled: asyncio.Event) -> Reply:
    if replay := _take_replay(invocation):
        await _run_supervisor(replay, cancelled)
    return await _run_supervisor(invocation, cancelled)


if __name__ == "__main__":
    with patch.object(runner, "run_supervisor", _replay_and_run):
        main()
