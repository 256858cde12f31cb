"""The builds that a local federation can run: this source tree, and earlier releases from the Git history.

    old = build_release("0.1.0")
    with LocalFederation(directory, plans, builds={"zone/r1": old}) as federation:
        federation.start_all()
        federation.restart("zone/r1", CURRENT_BUILD)

An earlier release has its own checkout and virtual environment in `.tools/releases`.
"""

import fcntl
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import IO, NamedTuple

from souverix.version import FEATURE_LEVEL, VERSION
from tools.lab.processes import TOOLS

REPOSITORY = Path(__file__).resolve().parents[2]


class Release(NamedTuple):
    """A published release."""

    version: str
    commit: str
    feature_level: int


RELEASES = {release.version: release for release in (Release("0.1.0", "5d3c766bd5410e346cfa1436596776d7f15103fd", 1),)}


class BuildError(Exception):
    """An earlier commit cannot be checked out or installed."""


@dataclass(frozen=True, slots=True)
class Build:
    """A runnable version of Souverix."""

    version: str
    feature_level: int
    #: The interpreter of the virtual environment in which the build is installed.
    python: str = sys.executable
    #: Replaces the inherited `PYTHONPATH`, unless it is None.
    python_path: str | None = None

    @property
    def environment(self) -> dict[str, str]:
        """The variables to add to the environment of the build's programs."""
        return {} if self.python_path is None else {"PYTHONPATH": self.python_path}

    def command(self, module: str, *arguments: str) -> list[str]:
        """Returns the command that runs a module. With -P, it imports nothing from the working directory."""
        return [self.python, "-P", "-m", module, *arguments]


CURRENT_BUILD = Build(VERSION, FEATURE_LEVEL)


def build_release(version: str, cache: Path = TOOLS / "releases") -> Build:
    """Returns one of `RELEASES`, and builds it first unless `cache` has it. Raises `BuildError`.

    A concurrent call waits for the first one. An interrupted build is discarded and repeated.
    """
    release, directory = RELEASES[version], cache.resolve() / version
    # An inherited PYTHONPATH could name this source tree.
    build = Build(version, release.feature_level, str(directory / ".venv/bin/python"), python_path="")
    # A virtual environment breaks if it is moved, or if its base interpreter is removed.
    stamp, inputs = directory / ".built", f"{release.commit}\n{directory}\n{sys.base_prefix}\n"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / f"{version}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists() or stamp.read_text() != inputs:
            stamp.unlink(missing_ok=True)
            if directory.exists():
                shutil.rmtree(directory)
            check_out(release.commit, directory)
            _install(build, directory, lock)
            stamp.write_text(inputs)
    return build


def check_out(commit: str, directory: Path) -> None:
    """Clones this repository into a new directory, at a commit. Raises `BuildError`."""
    try:
        commit_id = _run(REPOSITORY, "git", "rev-parse", "--verify", f"{commit}^{{commit}}")
    except BuildError as error:
        raise BuildError(
            f"commit {commit} is not in the Git history of {REPOSITORY}; "
            "in a shallow clone, run `git fetch --unshallow`"
        ) from error
    _run(REPOSITORY, "git", "clone", "--quiet", "--no-checkout", ".", str(directory.absolute()))
    _run(directory, "git", "checkout", "--quiet", commit_id)


def _install(build: Build, checkout: Path, lock: IO[str]) -> None:
    """Installs a checkout with the runtime dependencies of its own lock file, and checks what it reports."""
    _run(checkout, sys.executable, "-I", "-m", "venv", ".venv", lock=lock)
    _run(
        checkout,
        *(build.python, "-I", "tools/run_uv.py", "pip", "install", "--quiet"),
        *("--constraint=requirements.lock", "--build-constraint=requirements.lock"),
        *("--editable=.", "--requirement=pyproject.toml", "--all-extras"),
        lock=lock,
    )
    # Importing the programs caches their bytecode, which halves the time of every start.
    imports = "import controller.app, souverix.cli.main, souverix.node.main, souverix.version as v"
    reported = _run(checkout, build.python, "-I", "-c", f"{imports}; print(v.VERSION, v.FEATURE_LEVEL)")
    if reported != f"{build.version} {build.feature_level}":
        raise BuildError(f"{checkout} reports the version and feature level {reported}, which `RELEASES` does not list")


def _run(directory: Path, *command: str, lock: IO[str] | None = None) -> str:
    """Returns a command's output. The command inherits `lock`, and so keeps it if this process is killed."""
    inherited = [lock.fileno()] if lock else []
    result = subprocess.run(command, cwd=directory, pass_fds=inherited, capture_output=True, text=True, check=False)
    if result.returncode:
        raise BuildError(f"`{' '.join(command)}` failed in {directory}: {result.stderr.strip()}")
    return result.stdout.strip()
