"""The socket on which the updater service accepts the agent's requests for scripts.

Each connection is handed to a process of its own (`souverix.node.scripts.service`), as inetd would. Scripts and updates
therefore share no thread and no lock, and this process never parses a request.
"""

import contextlib
import os
import secrets
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from souverix.node.logs import EventLog
from souverix.node.updates.updater import RUN_VARIABLE, kill_orphans

SOCKET_FILE: Final = "scripts.sock"
"""The socket in the service's directory, which only the service's user can enter."""

MAX_CONNECTIONS: Final = 32
"""More than the agent ever opens. Further connections wait."""

RETRY_S: Final = 1.0
"""Delay after a connection could not be accepted."""


@contextlib.contextmanager
def open_socket_path(work_dir: Path) -> Iterator[str]:
    """Yields a path of the socket that fits into a socket address, however long `work_dir` is. Raises OSError."""
    directory = os.open(work_dir, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{directory}/{SOCKET_FILE}"
    finally:
        os.close(directory)


def serve_scripts(settings_file: Path, state_dir: Path, work_dir: Path) -> None:
    """Starts to accept requests in the background, until this process exits.

    The socket is created as soon as the disk allows it, because a full disk must not keep updates from running.
    """
    command = (sys.executable, "-P", "-m", "souverix.node.scripts.service", str(settings_file), str(state_dir))
    threading.Thread(target=_accept_forever, args=(work_dir, command), name="scripts", daemon=True).start()


def _accept_forever(work_dir: Path, command: Sequence[str]) -> None:
    slots, last_problem = threading.Semaphore(MAX_CONNECTIONS), ""
    while True:
        try:
            with socket.socket(socket.AF_UNIX) as listener:
                (work_dir / SOCKET_FILE).unlink(missing_ok=True)
                with open_socket_path(work_dir) as path:
                    listener.bind(path)
                listener.listen()
                while True:
                    connection, _ = listener.accept()
                    slots.acquire()
                    threading.Thread(target=_hand_over, args=(connection, command, slots), daemon=True).start()
        except (OSError, RuntimeError) as error:  # RuntimeError: no thread could be started.
            if str(error) != last_problem:
                EventLog().error("script_socket_failed", cause=error)
            last_problem = str(error)
            time.sleep(RETRY_S)


def _hand_over(connection: socket.socket, command: Sequence[str], slots: threading.Semaphore) -> None:
    """Runs the process that answers a connection. That process stops its script when this thread ends."""
    run_id = secrets.token_hex(8)
    try:
        with connection:
            environment = os.environ | {RUN_VARIABLE: run_id}
            process = subprocess.Popen(command, stdin=connection.fileno(), env=environment, start_new_session=True)
            if process.wait():  # The process was killed before it could stop the script.
                kill_orphans(run_id, process.pid)
    except OSError as error:
        EventLog().error("script_socket_failed", cause=error)
    finally:
        slots.release()
