"""Runs a PKCS#11 module in a separate worker process, so that a module that hangs or crashes can be restarted.

Requests and responses are JSON lines, exchanged over a socket that is the stdin of `souverix.pkcs11.worker`.
"""

import atexit
import importlib.util
import json
import os
import socket
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from souverix.inputs.secrets import read_password
from souverix.inputs.text import InputError
from souverix.pkcs11.uri import KeyUri
from souverix.tasks import is_on_event_loop
from souverix.trust.errors import KeyUnavailable

#: The worker is restarted after this long without a response. A login or key generation can take several seconds.
WORKER_TIMEOUT_S = 30

#: Timeout for calls from a service's background thread. A pending call can delay shutdown by this long.
THREAD_WAIT_S = 5.0

#: How long a key's failure is cached before retrying, because each retry starts a process.
FAILURE_CACHE_S = 2.0


_WORKER = (sys.executable, "-P", "-m", "souverix.pkcs11.worker")

#: A function that shows the given prompt and returns the PIN that the user enters.
AskPin = Callable[[str], bytes]


class ModuleProcess:
    """A thread-safe client for one PKCS#11 token. The worker starts on first use and restarts after a failure."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._worker: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        #: The send time of the outstanding request, and the part of its response received so far.
        self._request_time_s: float | None = None
        self._receive_buffer = b""
        #: The current PIN with its file's mtime, and the last rejected (PIN, mtime) with its error message.
        self._pin = ("", 0)
        self._rejected_pin: tuple[tuple[str, int], str] | None = None
        #: The cached failure for each key, as (expiry time, message).
        self._failures: dict[KeyUri, tuple[float, str]] = {}

    def call(self, uri: KeyUri, operation: str, data: bytes, ask_pin: AskPin | None) -> bytes:
        """Runs an operation in the worker and blocks until it returns a result.

        Args:
            uri: The key to operate on.
            operation: "sign", "read", "generate" or "import".
            data: The operation's input: the data to sign, a curve name or a PEM private key.
            ask_pin: Prompts for the PIN if the URI has no pin-source.

        Raises:
            KeyUnavailable: If the operation fails or times out.
            RuntimeError: If called on an event loop thread.
        """
        if is_on_event_loop():
            raise RuntimeError("a PKCS#11 token must not be used on the event loop")
        # Only CLI commands call from the main thread, and they can afford to wait longer.
        wait_s = WORKER_TIMEOUT_S if threading.current_thread() is threading.main_thread() else THREAD_WAIT_S
        if not self._lock.acquire(timeout=wait_s):
            raise KeyUnavailable(f"{uri.name}: timed out waiting for the PKCS#11 token")
        try:
            until_s, problem = self._failures.get(uri, (0.0, ""))
            if time.monotonic() < until_s:
                raise KeyUnavailable(problem)
            try:
                return self._exchange(uri, operation, data, ask_pin, wait_s)
            except KeyUnavailable as error:
                problem = f"{uri.name}: {error}"
                self._failures[uri] = (time.monotonic() + FAILURE_CACHE_S, problem)
                raise KeyUnavailable(problem) from None
        finally:
            self._lock.release()

    def stop(self) -> None:
        """Kills the worker process, even if it is busy."""
        worker, self._worker, self._request_time_s, self._receive_buffer = self._worker, None, None, b""
        if worker is not None:
            process, channel = worker
            channel.close()
            process.kill()
            with suppress(subprocess.TimeoutExpired):  # The worker is stuck in a driver.
                process.wait(1)

    def _exchange(self, uri: KeyUri, operation: str, data: bytes, ask_pin: AskPin | None, wait_s: float) -> bytes:
        try:
            if self._worker is not None and self._request_time_s is not None:
                # Read the response to an earlier, timed-out request, because it may report a wrong PIN.
                self._read_response(self._worker[1], wait_s)
            _, channel = self._worker or self._start(uri, ask_pin)
            request = {"uri": str(uri), "pin": self._pin[0], "do": operation, "data": data.hex()}
            self._request_time_s = time.monotonic()
            channel.settimeout(wait_s)
            channel.sendall(json.dumps(request).encode() + b"\n")
            return self._read_response(channel, wait_s)
        except TimeoutError:
            if time.monotonic() - (self._request_time_s or 0.0) >= WORKER_TIMEOUT_S:
                self.stop()
            raise KeyUnavailable("timed out waiting for the PKCS#11 token") from None
        except OSError as error:
            self.stop()
            raise KeyUnavailable(f"the PKCS#11 worker process failed: {error}") from None

    def _read_response(self, channel: socket.socket, wait_s: float) -> bytes:
        channel.settimeout(wait_s)
        while not self._receive_buffer.endswith(b"\n"):
            if not (chunk := channel.recv(4096)):
                raise ConnectionError("it exited unexpectedly")
            self._receive_buffer += chunk
        response, self._receive_buffer, self._request_time_s = json.loads(self._receive_buffer), b"", None
        if "result" in response:
            return bytes.fromhex(response["result"])
        # Modules cache stale slots and sessions, so only a fresh process reliably detects a reconnected token.
        self.stop()
        if response["pin_refused"]:
            self._rejected_pin = (self._pin, response["problem"])
        raise KeyUnavailable(response["problem"])

    def _start(self, uri: KeyUri, ask_pin: AskPin | None) -> tuple[subprocess.Popen[bytes], socket.socket]:
        if importlib.util.find_spec("pkcs11") is None:
            raise KeyUnavailable("python-pkcs11 is not installed; run pip install '.[pkcs11]' in the source directory")
        if not os.path.isfile(uri.module):
            raise KeyUnavailable(f"PKCS#11 module {uri.module} not found; check module-path")
        self._pin = _read_pin(uri, ask_pin)
        if self._rejected_pin is not None and self._rejected_pin[0] == self._pin:
            raise KeyUnavailable(self._rejected_pin[1])
        parent_socket, child_socket = socket.socketpair()
        with child_socket:
            # Discard the module's output, which could contain the PIN.
            process = subprocess.Popen(
                _WORKER, stdin=child_socket.fileno(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
            )
        self._worker = (process, parent_socket)
        return self._worker


_processes: dict[object, ModuleProcess] = {}


def get_token_process(uri: KeyUri) -> ModuleProcess:
    """Returns the worker shared by all keys in a PKCS#11 token. The worker runs as the current effective user."""
    return _processes.setdefault((os.geteuid(), uri.module, uri.token, uri.pin_file), ModuleProcess())


@atexit.register
def stop_processes() -> None:
    """Stops all worker processes."""
    while _processes:
        _processes.popitem()[1].stop()


def _read_pin(uri: KeyUri, ask_pin: AskPin | None) -> tuple[str, int]:
    """Returns the PIN and its file's mtime in nanoseconds, which is 0 if the PIN was entered interactively."""
    if uri.pin_file:
        try:
            with Path(uri.pin_file).open("rb") as file:
                file_stat, pin = os.fstat(file.fileno()), read_password(file)
        except OSError as error:
            raise KeyUnavailable(f"failed to read {uri.pin_file}: {error.strerror}") from None
        except InputError as error:
            raise KeyUnavailable(f"{uri.pin_file}: {error}") from None
        if file_stat.st_mode & (stat.S_IROTH | stat.S_IWOTH):
            raise KeyUnavailable(f"PIN file {uri.pin_file} is accessible to all users; run chmod o= on it")
        mtime_ns = file_stat.st_mtime_ns
    elif ask_pin is not None:
        pin, mtime_ns = ask_pin(f"PIN for {uri.name}").decode(errors="replace"), 0
    else:
        raise KeyUnavailable("cannot prompt for the PIN; add pin-source to the URI")
    if not pin:
        raise KeyUnavailable("the PIN is empty")
    return pin, mtime_ns
