"""Finds an etcd executable that a controller can supervise."""

from __future__ import annotations

import os
import re
import shutil
import subprocess

from controller.eventlog.errors import LogRefused
from controller.eventlog.etcd.connection import is_lossy_version

#: Learners and several flags that the controller passes were added in this version.
OLDEST_VERSION = (3, 4)

VERSION_TIMEOUT_S = 30.0

_IN_SETTINGS = (
    "Install etcd (on Debian: apt-get install etcd-server), or set log.etcd_binary to its path. For a new or restored "
    'log, you can set log.kind = "sqlite" or log.endpoints instead'
)


def find_etcd(binary: str = "etcd", advice: str = _IN_SETTINGS) -> str:
    """Returns the absolute path of a supported etcd. Blocks while it runs `etcd --version`.

    `binary` is a path, or a name on PATH. Raises `LogRefused`, with the cause followed by `advice`, if the executable
    is missing, does not run, or has an unsupported version.
    """
    program = shutil.which(binary)
    if program is None:
        raise LogRefused(f"etcd not found as {binary!r}. {advice}")
    try:
        release_series(program)
    except LogRefused as problem:
        raise LogRefused(f"{problem}. {advice}") from problem
    return os.path.abspath(program)


def etcd_environment() -> dict[str, str]:
    """Returns this process's environment without the variables that etcd would read as flags."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("ETCD_") or name == "ETCD_UNSUPPORTED_ARCH"
    }


def release_series(program: str) -> tuple[int, int]:
    """Returns the major and minor version of a supported etcd. Blocks, and raises `LogRefused` for other programs."""
    try:
        output = subprocess.run(
            [program, "--version"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=etcd_environment(),
            errors="replace",
            timeout=VERSION_TIMEOUT_S,
            check=False,
        ).stdout
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LogRefused(f"cannot run {program}: {error}") from error
    found = re.search(r"^etcd Version: ((\d+)\.(\d+)\S*)", output, re.MULTILINE)
    if found is None:
        raise LogRefused(f"`{program} --version` printed no etcd version: {output.strip()[:200]!r}")
    version, major, minor = found.groups()
    if (int(major), int(minor)) < OLDEST_VERSION or is_lossy_version(version):
        raise LogRefused(
            f"{program} is etcd {version}, but only 3.4.x and 3.5.3 or later are supported"
        )
    return int(major), int(minor)
