"""Entry point of the updater service: `python -P -m souverix.node.updates SETTINGS_FILE STATE_DIR`.

The process exits on SIGTERM. When the agent starts it as a child process, it passes `--with-agent`, and the process
also exits when the agent closes its standard input. An interrupted update resumes when the agent restarts.

Without that option, the process is a standalone service that may be more privileged than the agent. It then keeps the
updaters' files in STATE_DIR-updates, which the agent cannot write, and also runs the node's scripts.
"""

import fcntl
import os
import select
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from souverix.files import make_private_directory
from souverix.node.errors import run_or_exit
from souverix.node.logs import set_up_logs
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.state_format import check_state_format
from souverix.node.updates.applications import Applications
from souverix.node.updates.component import Component
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY, get_service_directory, read_service_settings
from souverix.node.updates.pin_files import pins_file_path
from souverix.node.updates.reserve import DiskReserve
from souverix.node.updates.script_socket import serve_scripts
from souverix.node.updates.work_directory import migrate_updater_files, migrate_verification_state

WITH_AGENT = "--with-agent"

POLL_S = 1.0
"""Interval between checks for new targets."""


def main(arguments: Sequence[str]) -> None:
    """Runs the service until stopped. Raises ValueError for an invalid configuration, OSError or StateDirUnusable."""
    # The paths must be absolute, because updaters run in their own working directory.
    settings_file, state_dir = (Path(argument).absolute() for argument in arguments[:2])
    check_state_format(state_dir)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    signal.signal(
        signal.SIGINT, signal.SIG_IGN
    )  # The agent also receives SIGINT, and then closes this process's stdin.
    set_up_logs("info")
    with_agent = WITH_AGENT in arguments
    work_dir = state_dir if with_agent else get_service_directory(state_dir)
    make_private_directory(work_dir)
    directory = AgentFiles(state_dir, COMPONENTS_DIRECTORY)
    directory.create()
    with directory.open("lock", create=True) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        service_settings = read_service_settings(settings_file)
        if not with_agent:
            serve_scripts(settings_file, state_dir, work_dir)
        migrate_verification_state(state_dir, work_dir)
        migrate_updater_files(directory, service_settings.components, work_dir)
        pins_file = pins_file_path(settings_file)
        components: dict[str, Component] = {}
        for name, settings in service_settings.components.items():
            components[name] = Component(
                name,
                settings,
                state_dir,
                work_dir,
                pins_file=pins_file,
                members=components,
                secrets_directory=service_settings.secrets_directory,
            )
        applications = Applications(service_settings, state_dir, work_dir, pins_file)
        run(components, applications, DiskReserve(work_dir), with_agent=with_agent)


def run(
    components: dict[str, Component], applications: Applications, reserve: DiskReserve, *, with_agent: bool
) -> None:
    """Reconciles components one at a time, because concurrent installations can block each other."""
    agent_exited = False
    while not agent_exited:
        reserve.refill()
        applications.refresh(components)
        pause_s = min([POLL_S, *(component.step() for component in components.values())])
        if with_agent:
            agent_exited = _wait_for_stdin_eof(pause_s)
        else:
            time.sleep(pause_s)


def _wait_for_stdin_eof(timeout_s: float) -> bool:
    """Waits up to `timeout_s` for EOF on standard input, and returns whether it was reached."""
    ready, _, _ = select.select([sys.stdin], [], [], timeout_s)
    return bool(ready) and not os.read(sys.stdin.fileno(), 1024)


if __name__ == "__main__":
    run_or_exit(lambda: main(sys.argv[1:]), "souverix-updates")
