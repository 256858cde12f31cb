"""Runs an updater as a subprocess and parses its output."""

import contextlib
import errno
import fcntl
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Final

# Imported lazily, because most agents never run a hook.
lazy import ctypes

from souverix.node.logs import EventLog
from souverix.node.updates.file_list import FileChecker, FileList
from souverix.node.updates.records import Measurement
from souverix.trust.canonical_json import canonical_object
from souverix.trust.digests import is_digest

EXIT_TEMPFAIL: Final = 75
"""Exit code for a temporary failure, after which the verb is retried. EX_TEMPFAIL in sysexits.h."""

EXIT_REJECTED: Final = 77
"""Exit code for a permanent rejection. EX_NOPERM in sysexits.h."""

TIMED_OUT: Final = 256
"""Pseudo exit code, above all real ones, for an updater that was killed after a timeout."""

_TRANSIENT_ERRNOS: Final = (errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE, errno.ETXTBSY)
"""Transient errors when starting a process: resource exhaustion, or an executable that is being written."""

_MFD_CLOEXEC: Final = 1
"""From <sys/mman.h>."""

TERMINATION_GRACE_S = 5.0
"""Grace period between SIGTERM and SIGKILL."""

RUN_VARIABLE = "SOUVERIX_RUN"
"""The environment variable that identifies all processes of one updater run."""

RELOAD_VARIABLE = "SOUVERIX_RELOAD"
"""The environment variable with the command that an updater runs instead of restarting its component."""

POLL_S = 0.05
"""Polling interval while waiting for killed processes to exit."""

MAX_OUTPUT_BYTES = 64 * 1024
"""Size of the output tail that is read. Configurations are passed as files, so this is ample."""

MAX_STORED_OUTPUT_BYTES = 16 * 1024 * 1024
"""Output is truncated above this size, so that a runaway updater cannot exhaust the memory."""

OUTPUT_POLL_S = 1.0
"""Interval between checks of the output size."""

OUTPUT_RETRY_S = 30.0
"""Delay after the output could not be truncated."""

MAX_REASON_CHARS = 500
"""Maximum length of a reason, in characters."""

MAX_VALUES = 64
"""Maximum number of named values per component. They are included in every report."""

MAX_CONFIG_BYTES = 256 * 1024
"""Maximum size of a configuration file. The agent enforces the same limit."""


@dataclass(frozen=True, slots=True)
class CallResult:
    """The exit code of an updater run, and the tail of its output."""

    exit_code: int
    output: str

    @property
    def reason(self) -> str:
        """The last three output lines, joined into a one-line message."""
        lines = [line.strip() for line in self.output.splitlines() if line.strip()]
        lines = [line for line in lines if not line.startswith("release_directory=")]
        tail = "; ".join(lines[-3:])[-MAX_REASON_CHARS:]
        if self.exit_code == TIMED_OUT:
            return f"timed out and was killed. {tail}".strip()
        return tail or f"exit code {self.exit_code}"

    @property
    def release_directory(self) -> Path | None:
        """The directory of the unpacked release, if `inspect` or `stage` reported one."""
        matches = re.findall(r"^release_directory=(/.*)", self.output, re.MULTILINE)
        return Path(matches[0]) if matches else None

    @property
    def file_list(self) -> FileList | None:
        """The list of the installed files, if `inspect` reported one."""
        return _get_file_list(_parse_fields(self.output))

    @property
    def config_file(self) -> Path | None:
        """The path of the configuration file, if `inspect` reported one."""
        matches = re.findall(r"^config_file=(/.*)", self.output, re.MULTILINE)
        return Path(matches[-1]) if matches else None


def error_to_result(error: Exception) -> CallResult:
    """Converts an exception into a failed verb result, which is retryable for transient OS errors."""
    if not isinstance(error, OSError):
        return CallResult(EXIT_REJECTED, str(error))
    is_temporary = error.errno in (*_TRANSIENT_ERRNOS, errno.ENOSPC, errno.EDQUOT)
    reason = f"{error.filename or 'a file'}: {error.strerror}"
    return CallResult(EXIT_TEMPFAIL if is_temporary else EXIT_REJECTED, reason)


def run_updater(
    program: Path, verb: str, environment: Mapping[str, str], directory: Path, timeout_s: float
) -> CallResult:
    """Runs an updater and waits for it to exit.

    The updater's whole process group is terminated on timeout, or if this process is stopped.

    Args:
        program: The updater or hook to run.
        verb: The only command-line argument.
        environment: Variables to add to this process's environment.
        directory: The working directory.
        timeout_s: Seconds after which the updater is killed and the result is `TIMED_OUT`.
    """
    with _output_file() as output:
        try:
            process = subprocess.Popen(
                [program, verb],
                cwd=directory,
                env={**os.environ, **environment, "SOUVERIX_PYTHON": sys.executable},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        except OSError as error:
            reason = f"failed to run {program}: {error.strerror}"
            return CallResult(EXIT_TEMPFAIL if error.errno in _TRANSIENT_ERRNOS else EXIT_REJECTED, reason)
        exit_code, deadline_s = TIMED_OUT, time.monotonic() + timeout_s
        try:
            while exit_code == TIMED_OUT and time.monotonic() < deadline_s:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    exit_code = process.wait(min(timeout_s, OUTPUT_POLL_S))
                _truncate_if_oversized(output.fileno())
        finally:
            _terminate(process)
        output.seek(max(0, output.seek(0, os.SEEK_END) - MAX_OUTPUT_BYTES))
        return CallResult(exit_code, output.read().decode(errors="replace"))


@contextlib.contextmanager
def _output_file() -> Iterator[IO[bytes]]:
    """Yields an anonymous output file. If a daemon keeps the file open afterwards, a thread keeps truncating it.

    A pipe would kill such a daemon with SIGPIPE when this process exits. The file is in memory, because the output can
    contain secrets and must not be lost when the disk is full.
    """
    with _memory_file() as output:
        # The lock is held until every process that inherited the file has closed it.
        fcntl.flock(output, fcntl.LOCK_SH)
        yield output
        descriptor = os.open(f"/proc/self/fd/{output.fileno()}", os.O_WRONLY)
    if _has_writer(descriptor):
        threading.Thread(target=_limit_output_size, args=(descriptor,), name="output", daemon=True).start()
    else:
        os.close(descriptor)


def _memory_file() -> IO[bytes]:
    """Returns an anonymous file in memory. Raises OSError.

    This calls libc directly, because Python builds for old glibc versions, such as conda-forge's, lack
    `os.memfd_create`.
    """
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"output", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return os.fdopen(descriptor, "w+b")


def _has_writer(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def _limit_output_size(descriptor: int) -> None:
    while _has_writer(descriptor):
        try:
            _truncate_if_oversized(descriptor)
        except OSError as error:
            EventLog().error("output_truncation_failed", cause=error)
            time.sleep(OUTPUT_RETRY_S)
        time.sleep(OUTPUT_POLL_S)
    os.close(descriptor)


def _truncate_if_oversized(descriptor: int) -> None:
    if os.fstat(descriptor).st_blocks * 512 > MAX_STORED_OUTPUT_BYTES:
        os.ftruncate(descriptor, 0)  # Writers keep their offsets, so the file becomes sparse.


def kill_orphans(run_id: str, session_id: int | None = None) -> None:
    """Kills the orphans of an interrupted updater run: all processes with this `SOUVERIX_RUN` in their environment.

    Otherwise two runs of the same updater could write the same files concurrently. `session_id` also selects the
    processes of a session whose leader has just exited, even if they have cleared their environment.
    """
    marker = f"{RUN_VARIABLE}={run_id}".encode()

    def is_orphan(pid: int) -> bool:
        return marker in _read_environment(pid) or _is_running_in_session(pid, session_id)

    while orphan_pids := list(filter(is_orphan, _process_ids())):
        for pid in orphan_pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(POLL_S)


def _process_ids() -> list[int]:
    return [int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal()]


def _is_running_in_session(pid: int, session_id: int | None) -> bool:
    try:
        # A zombie has no working directory, and that of another user's process is hidden. Neither can be killed.
        return os.getsid(pid) == session_id and bool(Path(f"/proc/{pid}/cwd").readlink())
    except OSError:
        return False


def _read_environment(pid: int) -> list[bytes]:
    try:
        return Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:  # The process has exited, or belongs to another user.
        return []


def _terminate(process: subprocess.Popen[bytes]) -> None:
    """Terminates a running updater's process group. If the updater has already exited, its daemons keep running."""
    if process.poll() is not None:
        return
    deadline_s = time.monotonic() + TERMINATION_GRACE_S
    with contextlib.suppress(ProcessLookupError):  # All processes have exited.
        os.killpg(process.pid, signal.SIGTERM)
        while time.monotonic() < deadline_s:
            time.sleep(POLL_S)
            process.poll()  # Reap the updater, because a zombie keeps the process group alive.
            os.killpg(process.pid, 0)
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def parse_inspection(output: str, checker: FileChecker, mask: Callable[[str], str] = str) -> Measurement:
    """Parses the output of `inspect`. Lines that are not of the form `name=value` are ignored.

    `mask` redacts secrets from free text. It runs before truncation, because a partial secret would not be recognized.

    A component with a corrupt configuration is reported as failed and unconfigured, so that the desired configuration
    is applied again. Raises ValueError if the configuration or the file list cannot be read.
    """
    fields = _parse_fields(output)
    values = {
        name.removeprefix("value."): mask(value)[:MAX_REASON_CHARS]
        for name, value in fields.items()
        if name.startswith("value.")
    }
    digest, damage = fields.get("digest", "").strip(), ""
    if file_list := _get_file_list(fields):
        damage = checker.find_corruption(file_list)
    if damage and fields.get("file_changes") == "allowed":
        digest, damage = "", ""
    damage = damage or mask(fields.get("damage", "").strip())
    measurement = Measurement(
        version=fields.get("version", "").strip()[:MAX_REASON_CHARS],
        digest=digest if is_digest(digest) and not damage else "",
        damage=damage[-MAX_REASON_CHARS:],
        is_adoptable=digest == "unknown",
        health=fields.get("health", "").strip(),
        is_final=fields.get("final") == "yes",
        reason=mask(fields.get("reason", "").strip())[:MAX_REASON_CHARS],
        values=dict(sorted(values.items())[:MAX_VALUES]),
    )
    config_file = fields.get("config_file", "")
    data = _read_config_file(Path(config_file)) if config_file else None
    if data is None:
        return measurement
    try:
        if len(data) > MAX_CONFIG_BYTES:
            raise ValueError(f"the file is larger than {MAX_CONFIG_BYTES} bytes")
        return replace(measurement, config=canonical_object(data))
    except ValueError as error:
        return replace(measurement, health="failed", reason=mask(f"{config_file} is corrupt: {error}"))


def _parse_fields(output: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in output.splitlines() if "=" in line)


def _get_file_list(fields: Mapping[str, str]) -> FileList | None:
    return FileList(fields["file_list"], fields.get("file_root", "/")) if "file_list" in fields else None


def _read_config_file(file: Path) -> bytes | None:
    """Reads up to `MAX_CONFIG_BYTES` + 1 bytes of a file, or returns None if it does not exist."""
    try:
        with file.open("rb") as stream:
            return stream.read(MAX_CONFIG_BYTES + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ValueError(f"{file} cannot be read: {error.strerror}") from error
