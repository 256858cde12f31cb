"""Earlier releases, built from the history of this repository, to run beside the present one.

They use the libraries of the present environment: what is tested is what the releases say to each other.

`python -m tests.earlier_release` gets the commits that a shallow clone lacks.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tools.lab import processes as local_processes
from tools.lab.federation import LocalFederation
from tools.lab.processes import RunningProcess

ROOT = Path(__file__).resolve().parent.parent


#: The commit of the last release.
LAST = (ROOT / "proto" / "RELEASED").read_text().strip()

#: The oldest commit whose logs and state directories must keep their outcome. Its programs need not run beside ours.
OLDEST_DATA = "9e6a853bcefb8a2c8fa1bc8b4ff0a5fdb2d28633"


#: The modules of the programs in those commits, by the modules that they have now.
_MODULES = {
    "souverix.cli.main": "souverixctl.main",
    "souverix.fleetsim.main": "fleetsim.main",
    "souverix.node.main": "nodeagent.main",
}


def missing() -> list[str]:
    """Returns the commits that this clone does not have."""
    return [
        commit
        for commit in (LAST, OLDEST_DATA)
        if subprocess.run(
            ["git", "cat-file", "-e", commit], cwd=ROOT, stderr=subprocess.DEVNULL, check=False
        ).returncode
    ]


def build(commit: str, directory: Path) -> Path:
    """Takes a commit out of the history and generates its contract. Returns the directory."""
    archive = ["git", "archive", "--format=tar", commit]
    content = subprocess.run(archive, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    subprocess.run(["tar", "-x", "-C", directory], input=content, check=True)
    subprocess.run([sys.executable, "hatch_build.py"], cwd=directory, check=True)
    return directory


def release_environment(release: Path) -> dict[str, str]:
    """Returns the variables with which Python finds the programs of a release instead of the present ones."""
    return {"PYTHONPATH": str(release), "PYTHONSAFEPATH": "1"}


def _in_release(command: Sequence[str]) -> list[str]:
    return [_MODULES.get(word, word) for word in command]


def run(release: Path, *command: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs a module of a release to its end."""
    return subprocess.run(
        [sys.executable, "-m", *(command if release == ROOT else _in_release(command))],
        env={**os.environ, **release_environment(release), **variables},
        capture_output=True,
        text=True,
        check=False,
    )


@dataclass
class MixedFederation(LocalFederation):
    """A federation in which some processes run an earlier release."""

    #: Where that release is.
    release: Path = Path()
    #: Names of the processes that run it, such as "global/r1" and "agent/n1". Changes count from the next start on.
    earlier: set[str] = field(default_factory=set)

    def _start(
        self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None
    ) -> RunningProcess:
        if name not in self.earlier:
            return super()._start(name, command, environment)
        variables = {**(environment or {}), **release_environment(self.release)}
        running = local_processes.start_process(
            self.directory, name, _in_release(command), variables
        )
        self.processes[name] = running
        return running


if __name__ == "__main__":
    for each in missing():
        subprocess.run(
            ["git", "fetch", "--quiet", "--depth=1", "origin", each], cwd=ROOT, check=False
        )
