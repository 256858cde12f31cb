"""Runs this build's `souverixctl` against a deployment, and measures what a user waits for."""

import os
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from souverix.client import Context

#: The number of measured invocations of a short command.
INVOCATIONS = 7


class Invocation(NamedTuple):
    """The output of a successful invocation, and its cost from the start of the process to its exit."""

    output: str
    cpu_s: float
    took_s: float


class Souverixctl:
    """The program of this virtual environment, connected to the server of `context`.

    Each method raises `RuntimeError` if the program fails, or does not print the expected text.
    """

    def __init__(self, context: Context, directory: Path) -> None:
        self._program = Path(sys.executable).with_name("souverixctl")
        # An installed program has cached bytecode. The developer's own settings and contexts must not apply.
        inherited = {
            name: value
            for name, value in os.environ.items()
            if name != "PYTHONDONTWRITEBYTECODE" and not name.startswith("SOUVERIX_")
        }
        self._environment = inherited | {
            "SOUVERIX_CONTEXTS": str(directory / "contexts.toml"),
            "SOUVERIX_SERVER": context.server,
            "SOUVERIX_TLS": context.tls,
        }

    def run(
        self, arguments: Sequence[str], environment: Mapping[str, str] | None = None, *, exit_code: int = 0
    ) -> Invocation:
        """Runs the program once. `environment` has additional variables."""
        before_cpu_s, began_s = _children_cpu_s(), time.perf_counter()
        done = subprocess.run(
            [self._program, *arguments],
            env={**self._environment, **(environment or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
        took_s = time.perf_counter() - began_s
        if done.returncode != exit_code:
            raise RuntimeError(f"souverixctl {' '.join(arguments)} exited with code {done.returncode}: {done.stderr}")
        return Invocation(done.stdout, _children_cpu_s() - before_cpu_s, took_s)

    def command_cpu_s(
        self, arguments: Sequence[str], expected: str, environment: Mapping[str, str] | None = None
    ) -> float:
        """Returns the median CPU time of a command. An additional first invocation caches the bytecode."""
        output = self.run(arguments, environment).output
        if expected not in output:
            raise RuntimeError(f"the CLI did not print {expected!r}, but {output!r}")
        return statistics.median(self.run(arguments, environment).cpu_s for _ in range(INVOCATIONS))

    def completion_cpu_s(self, words: Sequence[str], expected: str) -> float:
        """Returns the median CPU time for completing the last of the words, as Bash requests it."""
        request = {
            "_SOUVERIXCTL_COMPLETE": "bash_complete",
            "COMP_WORDS": " ".join(["souverixctl", *words]),
            "COMP_CWORD": str(len(words)),
        }
        return self.command_cpu_s([], expected, request)


def _children_cpu_s() -> float:
    """Returns the CPU time of all child processes that have exited, so the running controllers do not count."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
