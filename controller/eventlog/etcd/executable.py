"""Finds an etcd executable that a controller can supervise."""

import os
import re
import shutil
import subprocess

from controller.eventlog.errors import LogRequestRejected
from controller.eventlog.etcd.connection import has_data_loss_bug

#: Learners and several flags that the controller passes were added in this version.
MIN_VERSION = (3, 4)

VERSION_TIMEOUT_S = 30.0

_DEFAULT_ADVICE = (
    "Install etcd (on Debian: apt-get install etcd-server), or set log.etcd_binary to its path. For a new or restored "
    'log, you can set log.kind = "sqlite" or log.endpoints instead'
)


def find_etcd(binary: str = "etcd", advice: str = _DEFAULT_ADVICE) -> str:
    """Returns the absolute path of a supported etcd. Blocks while it runs `etcd --version`.

    `binary` is a path, or a name on PATH. Raises `LogRequestRejected`, with the cause followed by `advice`, if the
    executable is missing, does not run, or has an unsupported version.
    """
    executable = shutil.which(binary)
    if executable is None:
        raise LogRequestRejected(f"etcd not found as {binary!r}. {advice}")
    try:
        detect_etcd_version(executable)
    except LogRequestRejected as error:
        raise LogRequestRejected(f"{error}. {advice}") from error
    return os.path.abspath(executable)


def etcd_environment() -> dict[str, str]:
    """Returns this process's environment without the variables that etcd would read as flags."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("ETCD_") or name == "ETCD_UNSUPPORTED_ARCH"
    }


def detect_etcd_version(executable: str) -> tuple[int, int]:
    """Returns the major and minor version of an etcd executable. Blocks while it runs.

    Raises `LogRequestRejected` if the executable fails to run or is not a supported etcd.
    """
    try:
        output = subprocess.run(
            [executable, "--version"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=etcd_environment(),
            errors="replace",
            timeout=VERSION_TIMEOUT_S,
            check=False,
        ).stdout
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LogRequestRejected(f"cannot run {executable}: {error}") from error
    match = re.search(r"^etcd Version: ((\d+)\.(\d+)\S*)", output, re.MULTILINE)
    if match is None:
        raise LogRequestRejected(f"`{executable} --version` did not print an etcd version: {output.strip()[:200]!r}")
    version, major, minor = match.groups()
    if (int(major), int(minor)) < MIN_VERSION or has_data_loss_bug(version):
        raise LogRequestRejected(f"{executable} is etcd {version}, but only 3.4.x and 3.5.3 or later are supported")
    return int(major), int(minor)
