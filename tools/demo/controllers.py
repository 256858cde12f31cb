"""`python -m tools.demo.controllers`: imports the controller once, and forks a process for each replica.

Imports are the largest cost of a controller's start, and the demo would otherwise pay it five times. Each line of input
is a JSON array with the paths of a configuration file and a log file. The reply is a line with the replica's process
ID. At the end of the input, this process exits and the kernel kills any remaining replicas. `forking` is the client.

The tests use the fork server of `multiprocessing`. That server outlives a killed parent for as long as its children
run, and its children import the parent's main script again.
"""

import importlib
import json
import os
import sys

from controller.eventlog.die_with_parent import bind_to_parent
from controller.telemetry.gc_tuning import freeze_after_imports


def main() -> None:
    """Serves requests until the end of the input. In a forked process, runs a replica instead."""
    with freeze_after_imports():
        from controller.main import main as run_controller  # First, because it configures gRPC and numpy.

        importlib.import_module("controller.app")
    server_pid = os.getpid()
    for line in sys.stdin:
        config, log = json.loads(line)
        assert len(os.listdir("/proc/self/task")) == 1, "an import has started a thread, which would not survive a fork"
        # Replicas are never reaped, so their IDs are not reused, and their exit codes stay in /proc.
        if pid := os.fork():
            print(pid, flush=True)
        else:
            bind_to_parent(server_pid)
            _redirect_output(log)
            run_controller(["run", "--config", config], prog_name="souverix-controller")  # Exits the process.


def _redirect_output(log: str) -> None:
    with open(os.devnull) as nothing, open(log, "a") as output:
        os.dup2(nothing.fileno(), sys.stdin.fileno())
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())


if __name__ == "__main__":
    main()
