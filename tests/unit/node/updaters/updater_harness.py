"""Calls the shipped updaters as the agent does, and interrupts them."""

import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import souverix.node
from souverix.node.updates.file_list import FileChecker
from souverix.node.updates.records import Measurement
from souverix.node.updates.updater import parse_inspection
from tests.support.processes.machine import Machine
from tests.support.processes.starter import ProcessStarter

UPDATERS = Path(souverix.node.__file__).parent / "updaters"

DONE, NOT_NOW, REFUSED = 0, 75, 77

POWER_CUT = """\
#!/bin/sh
# Stands in for a program. Before the program number $CUT_BEFORE of a verb starts, everything is killed.
echo >> "$CUT_COUNTER"
[ "$(/usr/bin/wc -l < "$CUT_COUNTER")" -ne "$CUT_BEFORE" ] || kill -KILL 0
PATH="${PATH#*:}" exec "${0##*/}" "$@"
"""
"""A script that kills the updater's process group."""


@dataclass(frozen=True)
class Target:
    """An updater's target: a version with its content, and a configuration."""

    version: str = ""
    payload: Path | None = None
    config: Path | None = None
    #: Empty unless the content is an image.
    image_id: str = ""

    @property
    def digest(self) -> str:
        """The digest of the content; empty if there is none."""
        if self.image_id or self.payload is None or not self.payload.is_file():
            return self.image_id
        return f"sha256:{hashlib.sha256(self.payload.read_bytes()).hexdigest()}"


@dataclass
class Updater:
    """An updater with its settings."""

    program: Path
    own_directory: Path
    environment: dict[str, str] = field(default_factory=dict)
    machine: Machine | None = None
    """The machine that runs the updater, or None for the host."""

    def variables(self, target: Target = Target()) -> dict[str, str]:
        """Returns the environment variables of a call."""
        return {
            "PATH": os.environ["PATH"],
            "SOUVERIX_VERSION": target.version,
            "SOUVERIX_PAYLOAD": str(target.payload or ""),
            "SOUVERIX_DIGEST": target.digest,
            "SOUVERIX_IMAGE_ID": target.image_id,
            "SOUVERIX_CONFIG": str(target.config or ""),
            "SOUVERIX_DIR": str(self.own_directory),
            "SOUVERIX_UPDATERS": str(UPDATERS),
            "SOUVERIX_PYTHON": sys.executable,
            **self.environment,
        }

    def call(self, verb: str, target: Target = Target(), **more: str) -> tuple[int, str]:
        """Calls one verb. Returns the exit code and the output."""
        done = subprocess.run(
            [*self._enter(), self.program, verb],
            env={**self.variables(target), **more},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
            check=False,
        )
        return done.returncode, done.stdout

    def kill(self, start_process: ProcessStarter, verb: str, target: Target, *, when: Callable[[], bool]) -> None:
        """Calls a verb, and kills it with all programs that it started as soon as the condition holds."""
        process = start_process(verb, ["setsid", *self._enter(), self.program, verb], env=self.variables(target))
        process.wait_until(when, f"{verb} is in the middle")
        os.killpg(process.pid, signal.SIGKILL)
        process.wait_for_exit()

    def _enter(self) -> tuple[str, ...]:
        return self.machine.enter if self.machine else ()

    def do(self, *verbs: str, target: Target = Target()) -> None:
        """Calls verbs that must succeed."""
        for verb in verbs:
            code, output = self.call(verb, target)
            assert code == DONE, f"{verb}: {code}\n{output}"

    def inspect(self) -> dict[str, str]:
        """Returns what `inspect` prints."""
        code, output = self.call("inspect")
        assert code == DONE, output
        lines = (line for line in output.splitlines() if not line.startswith(("file_", "release_")))
        return dict(line.split("=", 1) for line in lines)

    def measure(self) -> Measurement:
        """Returns the updater service's measurement from `inspect`, using the files that the updater sees."""
        root = self.machine.root if self.machine else ""
        output = self.call("inspect")[1].replace("file_root=", f"file_root={root}")
        return parse_inspection(output, FileChecker(lambda: 0.0))

    def interrupt_at_every_step(self, verb: str, target: Target, scratch: Path) -> Iterator[int]:
        """Calls the verb repeatedly, killing it one subprocess later each time, until it completes.

        Yields after each kill.
        """
        bin_directory = scratch / "cut"
        bin_directory.mkdir(parents=True, exist_ok=True)
        stand_in = bin_directory / ".stand-in"
        stand_in.write_text(POWER_CUT)
        stand_in.chmod(0o755)
        for name in PROGRAMS:
            if shutil.which(name) and not bin_directory.joinpath(name).exists():
                bin_directory.joinpath(name).symlink_to(stand_in)
        for step in range(1, 1000):
            counter = scratch / "counter"
            counter.write_text("")
            code, output = self.call(
                verb,
                target,
                PATH=f"{bin_directory}:{os.environ['PATH']}",
                CUT_COUNTER=str(counter),
                CUT_BEFORE=str(step),
            )
            if code >= 0:
                assert code == DONE, output
                assert step > 1, "the verb starts no program"
                return
            yield step


PROGRAMS = ("basename", "cat", "cp", "ln", "mkdir", "mv", "readlink", "rm", "sync", "systemctl", "tar", "touch")
"""The programs before which a verb is interrupted."""


def write_config(path: Path, **values: object) -> Path:
    """Writes a configuration, and returns its path."""
    path.write_text(json.dumps(values))
    return path
