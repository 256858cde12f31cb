"""`python -P -m souverix.node.updates SETTINGS_FILE STATE_DIR`: keeps the components of this node as they should be.

It ends on SIGTERM. An agent that starts it adds `--with-agent`: then it also ends with its standard input, and so with
that agent. An update continues when the agent starts again.

Without that option it is a service, and may have more rights than the agent. Then the updaters' files are in
STATE_DIR-updates, where the agent cannot write.
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from souverix.node.errors import run_or_exit
from souverix.node.logs import set_up_logs
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.state_format import check_state_format
from souverix.node.updates.applications import Applications
from souverix.node.updates.component import Component
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY, declared_in
from souverix.node.updates.pin_files import pins_file_of
from souverix.node.updates.work_directory import take_over, take_over_counters
from souverix.trust.durable_files import make_private_directory

WITH_AGENT = "--with-agent"

POLL_S = 1.0
"""Seconds between two checks for new targets."""


def main(arguments: Sequence[str]) -> None:
    """Runs until it is stopped. Raises ValueError for wrong settings, OSError and StateDirUnusable."""
    # Absolute, because updaters run in a directory of their own.
    settings_file, state_dir = (Path(each).absolute() for each in arguments[:2])
    check_state_format(state_dir)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    signal.signal(
        signal.SIGINT, signal.SIG_IGN
    )  # The agent gets it too, and ends this process's input.
    set_up_logs("info")
    with_agent = WITH_AGENT in arguments
    work_dir = state_dir if with_agent else Path(f"{state_dir.resolve()}-updates")
    make_private_directory(work_dir)
    directory = AgentFiles(state_dir, COMPONENTS_DIRECTORY)
    directory.create()
    with directory.open("lock", create=True) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        declared = declared_in(settings_file)
        take_over_counters(state_dir, work_dir)
        take_over(directory, declared.components, work_dir)
        pins_file = pins_file_of(settings_file)
        components: dict[str, Component] = {}
        for name, each in declared.components.items():
            components[name] = Component(
                name,
                each,
                state_dir,
                work_dir,
                pins_file=pins_file,
                members=components,
                secrets_directory=declared.secrets_directory,
            )
        applications = Applications(declared, state_dir, work_dir, pins_file)
        run(components, applications, with_agent=with_agent)


def run(components: dict[str, Component], applications: Applications, *, with_agent: bool) -> None:
    """Steps one component after the other, because two installations at a time may block each other."""
    ended = False
    while not ended:
        applications.refresh(components)
        pause_s = min([POLL_S, *(component.step() for component in components.values())])
        if with_agent:
            ended = _input_ends(pause_s)
        else:
            time.sleep(pause_s)


def _input_ends(timeout_s: float) -> bool:
    """Waits for the end of standard input, and returns whether it has ended."""
    ready, _, _ = select.select([sys.stdin], [], [], timeout_s)
    return bool(ready) and not os.read(sys.stdin.fileno(), 1024)


if __name__ == "__main__":
    run_or_exit(lambda: main(sys.argv[1:]), "souverix-updates")
