"""Calls an updater, and reads what it prints."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Final

from souverix.node.logs import EventLog
from souverix.node.updates.file_list import FileChecker, FileList
from souverix.node.updates.records import Measured
from souverix.trust.canonical_json import canonical_object

EXIT_TEMPFAIL: Final = 75
"""Exit code: not now, call the verb again. The value of EX_TEMPFAIL in sysexits.h."""

EXIT_REFUSED: Final = 77
"""Exit code: refused for good. The value of EX_NOPERM in sysexits.h."""

TIMED_OUT: Final = 256
"""Instead of an exit code, which is smaller: the updater was killed, because it took too long."""

_TEMPORARY: Final = (errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE, errno.ETXTBSY)
"""Why a program cannot be started only now: too little memory, too many processes or files, or it is being written."""

_MFD_CLOEXEC: Final = 1
"""From <sys/mman.h>."""

_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")

END_TIMEOUT_S = 5.0
"""Time that an updater has to end by itself when it is stopped."""

RUN_VARIABLE = "SOUVERIX_RUN"
"""Identifies a call in the environment of all processes that belong to it."""

POLL_S = 0.05
"""Pause until killed processes are gone."""

MAX_OUTPUT_BYTES = 64 * 1024
"""The end of the output that is read. Configurations come as files, so this is much."""

MAX_STORED_OUTPUT_BYTES = 16 * 1024 * 1024
"""Above this, earlier output is deleted, so that an updater that prints without end fills neither disk nor memory."""

OUTPUT_POLL_S = 1.0
"""Pause between two checks of the size of the output."""

OUTPUT_RETRY_S = 30.0
"""Delay after the output could not be truncated."""

MAX_REASON = 500
"""Longest reason, in characters."""

MAX_VALUES = 64
"""Most named values of a component. They travel in every report."""

MAX_CONFIG_BYTES = 256 * 1024
"""Largest configuration file that is read. The agent accepts none that is larger."""


@dataclass(frozen=True, slots=True)
class CallResult:
    """How a call ended. `output` is the end of what the updater printed."""

    exit_code: int
    output: str

    @property
    def reason(self) -> str:
        """The last lines of the output, as one."""
        lines = [line.strip() for line in self.output.splitlines() if line.strip()]
        lines = [line for line in lines if not line.startswith("release_directory=")]
        tail = "; ".join(lines[-3:])[-MAX_REASON:]
        if self.exit_code == TIMED_OUT:
            return f"it took too long, and was stopped. {tail}".strip()
        return tail or f"exit code {self.exit_code}"

    @property
    def release_directory(self) -> Path | None:
        """Where the release is unpacked, if `inspect` or `stage` has printed that."""
        found = re.findall(r"^release_directory=(/.*)", self.output, re.MULTILINE)
        return Path(found[0]) if found else None

    @property
    def config_file(self) -> Path | None:
        """Where the configuration is, if `inspect` has printed that."""
        found = re.findall(r"^config_file=(/.*)", self.output, re.MULTILINE)
        return Path(found[-1]) if found else None


def failure_of(error: Exception) -> CallResult:
    """Returns an error of this process as the result of a verb."""
    if not isinstance(error, OSError):
        return CallResult(EXIT_REFUSED, str(error))
    is_temporary = error.errno in (*_TEMPORARY, errno.ENOSPC, errno.EDQUOT)
    reason = f"{error.filename or 'a file'}: {error.strerror}"
    return CallResult(EXIT_TEMPFAIL if is_temporary else EXIT_REFUSED, reason)


def call(
    program: Path,
    verb: str,
    environment: Mapping[str, str],
    directory: Path,
    timeout_s: float,
    *,
    in_memory: bool = False,
) -> CallResult:
    """Runs the updater in `directory` and waits for its end. What it started ends with it, if it takes too long or if
    this process is stopped. With `in_memory`, what it prints never gets to the disk.
    """
    with _output_file(in_memory=in_memory) as output:
        try:
            process = subprocess.Popen(
                [program, verb],
                cwd=directory,
                env={**os.environ, **environment},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        except OSError as error:
            reason = f"{program} cannot be run: {error.strerror}"
            return CallResult(EXIT_TEMPFAIL if error.errno in _TEMPORARY else EXIT_REFUSED, reason)
        exit_code, end_s = TIMED_OUT, time.monotonic() + timeout_s
        try:
            while exit_code == TIMED_OUT and time.monotonic() < end_s:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    exit_code = process.wait(min(timeout_s, OUTPUT_POLL_S))
                _trim(output.fileno())
        finally:
            _end(process)
        output.seek(max(0, output.seek(0, os.SEEK_END) - MAX_OUTPUT_BYTES))
        return CallResult(exit_code, output.read().decode(errors="replace"))


@contextlib.contextmanager
def _output_file(*, in_memory: bool) -> Iterator[IO[bytes]]:
    """Yields a file without a name. If a daemon keeps it open afterwards, a thread keeps it small.

    A pipe would kill that daemon when this process ends.
    """
    with _memory_file() if in_memory else TemporaryFile() as output:
        # This lock lasts until all have closed the file who have inherited it.
        fcntl.flock(output, fcntl.LOCK_SH)
        yield output
        own = os.open(f"/proc/self/fd/{output.fileno()}", os.O_WRONLY)
    if _has_writer(own):
        threading.Thread(target=_keep_trimming, args=(own,), name="output", daemon=True).start()
    else:
        os.close(own)


def _memory_file() -> IO[bytes]:
    """Returns an anonymous file in memory. Raises OSError.

    This calls libc directly, because Python builds for old glibc versions, such as conda-forge's, lack
    `os.memfd_create`.
    """
    import ctypes  # Only the updater service needs it, and the agent imports this module too.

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


def _keep_trimming(descriptor: int) -> None:
    while _has_writer(descriptor):
        try:
            _trim(descriptor)
        except OSError as error:
            EventLog().error("output_truncation_failed", cause=error)
            time.sleep(OUTPUT_RETRY_S)
        time.sleep(OUTPUT_POLL_S)
    os.close(descriptor)


def _trim(descriptor: int) -> None:
    if os.fstat(descriptor).st_blocks * 512 > MAX_STORED_OUTPUT_BYTES:
        os.ftruncate(descriptor, 0)  # Programs go on writing at their place.


def kill_orphans(run: str) -> None:
    """Kills what is left of a call whose caller was killed: every process with this `SOUVERIX_RUN` in its environment.

    Otherwise two calls of one updater could write the same files.
    """
    marker = f"{RUN_VARIABLE}={run}".encode()
    while left := [pid for pid in _process_ids() if marker in _environment_of(pid)]:
        for pid in left:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(POLL_S)


def _process_ids() -> list[int]:
    return [int(each.name) for each in Path("/proc").iterdir() if each.name.isdecimal()]


def _environment_of(pid: int) -> list[bytes]:
    try:
        return Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:  # It has ended, or belongs to another user.
        return []


def _end(process: subprocess.Popen[bytes]) -> None:
    """Ends a running updater and what it started, if necessary by force. What a finished one left running goes on."""
    if process.poll() is not None:
        return
    deadline_s = time.monotonic() + END_TIMEOUT_S
    with contextlib.suppress(ProcessLookupError):  # All have ended.
        os.killpg(process.pid, signal.SIGTERM)
        while time.monotonic() < deadline_s:
            time.sleep(POLL_S)
            process.poll()  # A process that has ended exists until then.
            os.killpg(process.pid, 0)
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def measured_in(output: str, checker: FileChecker, mask: Callable[[str], str] = str) -> Measured:
    """What `inspect` printed. Lines that are not of the form `name=value` are ignored.

    `mask` takes secrets out of free text before that is shortened, because a part of one is not recognised.

    A component with a damaged configuration has failed, and has none. So it gets the declared one again. Raises
    ValueError if the configuration or the list of files cannot be read.
    """
    fields = dict(line.split("=", 1) for line in output.splitlines() if "=" in line)
    values = {
        name.removeprefix("value."): mask(value)[:MAX_REASON]
        for name, value in fields.items()
        if name.startswith("value.")
    }
    digest, damage = fields.get("digest", "").strip(), ""
    if "file_list" in fields:
        damage = checker.damage(FileList(fields["file_list"], fields.get("file_root", "/")))
    if damage and fields.get("file_changes") == "allowed":
        digest, damage = "", ""
    damage = damage or mask(fields.get("damage", "").strip())
    measured = Measured(
        version=fields.get("version", "").strip()[:MAX_REASON],
        digest=digest if _DIGEST.fullmatch(digest) and not damage else "",
        damage=damage[-MAX_REASON:],
        is_adoptable=digest == "unknown",
        health=fields.get("health", "").strip(),
        reason=mask(fields.get("reason", "").strip())[:MAX_REASON],
        values=dict(sorted(values.items())[:MAX_VALUES]),
    )
    config_file = fields.get("config_file", "")
    data = _content(Path(config_file)) if config_file else None
    if data is None:
        return measured
    try:
        if len(data) > MAX_CONFIG_BYTES:
            raise ValueError(f"it is larger than {MAX_CONFIG_BYTES} bytes")
        return replace(measured, config=canonical_object(data))
    except ValueError as error:
        return replace(measured, health="failed", reason=mask(f"{config_file} is damaged: {error}"))


def _content(file: Path) -> bytes | None:
    """The content of a file, of a large one only the beginning; None if there is no file."""
    try:
        with file.open("rb") as opened:
            return opened.read(MAX_CONFIG_BYTES + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ValueError(f"{file} cannot be read: {error.strerror}") from error
