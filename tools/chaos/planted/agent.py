"""An agent that replays its first script after a restart. The bug shows only if the agent is really killed."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import patch

from souverix.files import write_durably
from souverix.node.main import main
from souverix.node.updates.updater import CallResult
from souverix.node.work.hooks import HookRunner

_call = HookRunner.call


async def _replay_and_call(runner: HookRunner, program: Path, verb: str, timeout_s: float) -> CallResult:
    record = runner.directory.parent / "first-script"
    if not record.exists():
        write_durably(record, f"{os.getpid()} {verb}".encode())
    pid, first_verb = record.read_text().split()
    if int(pid) != os.getpid():
        await _call(runner, program, first_verb, timeout_s)
        record.unlink()
    return await _call(runner, program, verb, timeout_s)


if __name__ == "__main__":
    with patch.object(HookRunner, "call", _replay_and_call):
        main()
