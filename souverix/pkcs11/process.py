"""Runs the module of a PKCS#11 token in a process of its own, and waits for it only so long (decision 175).

Requests and answers are lines of JSON, on a socket that is the standard input of `souverix.pkcs11.worker`.
"""

from __future__ import annotations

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

from souverix.pkcs11.uri import KeyUri
from souverix.tasks import is_on_event_loop
from souverix.trust.errors import KeyUnavailable

#: Seconds without an answer after which the process is replaced. A login or a new key can take some of them.
HUNG_S = 30

#: Longest wait of a service's thread, in seconds. It delays the service's end by that much.
THREAD_WAIT_S = 5.0

#: Seconds for which a key's failure is repeated without a new attempt. Each attempt starts a process.
PAUSE_S = 2.0

#: Longest PIN, in bytes.
MAX_PIN_BYTES = 1024

_WORKER = (sys.executable, "-P", "-m", "souverix.pkcs11.worker")

#: Asks a person for a secret, with this prompt.
AskPin = Callable[[str], bytes]


class ModuleProcess:
    """The way to one PKCS#11 token. Its process starts with the first call, and anew after a failure. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        #: When the request was sent whose answer is still to come, and what has come of that.
        self._asked_s: float | None = None
        self._received = b""
        #: The PIN of the present login, with the time of its file. And the same of a PIN that was refused, with why.
        self._pin = ("", 0)
        self._refused: tuple[tuple[str, int], str] | None = None
        #: By key: until when its last failure is repeated, and its text.
        self._failures: dict[KeyUri, tuple[float, str]] = {}

    def call(self, uri: KeyUri, operation: str, data: bytes, ask_pin: AskPin | None) -> bytes:
        """Returns the result of one of the worker's operations. Blocks.

        Raises `KeyUnavailable`, and `RuntimeError` on a thread that runs an event loop.
        """
        if is_on_event_loop():
            raise RuntimeError("a PKCS#11 token must not be used on the event loop")
        # Only a command calls from the main thread, and has nothing else to do.
        wait_s = HUNG_S if threading.current_thread() is threading.main_thread() else THREAD_WAIT_S
        if not self._lock.acquire(timeout=wait_s):
            raise KeyUnavailable(f"{uri.name}: the PKCS#11 token does not answer in time")
        try:
            until_s, problem = self._failures.get(uri, (0.0, ""))
            if time.monotonic() < until_s:
                raise KeyUnavailable(problem)
            try:
                return self._exchange(uri, operation, data, ask_pin, wait_s)
            except KeyUnavailable as error:
                problem = f"{uri.name}: {error}"
                self._failures[uri] = (time.monotonic() + PAUSE_S, problem)
                raise KeyUnavailable(problem) from None
        finally:
            self._lock.release()

    def stop(self) -> None:
        """Ends the process, whatever it does."""
        running, self._running, self._asked_s, self._received = self._running, None, None, b""
        if running is not None:
            process, channel = running
            channel.close()
            process.kill()
            with suppress(subprocess.TimeoutExpired):  # It hangs in a driver.
                process.wait(1)

    def _exchange(
        self, uri: KeyUri, operation: str, data: bytes, ask_pin: AskPin | None, wait_s: float
    ) -> bytes:
        try:
            if self._running is not None and self._asked_s is not None:
                # Nobody waits for this late answer, but it may say that the PIN is wrong.
                self._answer(self._running[1], wait_s)
            _, channel = self._running or self._start(uri, ask_pin)
            request = {"uri": str(uri), "pin": self._pin[0], "do": operation, "data": data.hex()}
            self._asked_s = time.monotonic()
            channel.settimeout(wait_s)
            channel.sendall(json.dumps(request).encode() + b"\n")
            return self._answer(channel, wait_s)
        except TimeoutError:
            if time.monotonic() - (self._asked_s or 0.0) >= HUNG_S:
                self.stop()
            raise KeyUnavailable("the PKCS#11 token does not answer in time") from None
        except OSError as error:
            self.stop()
            raise KeyUnavailable(f"the process of the PKCS#11 module has failed: {error}") from None

    def _answer(self, channel: socket.socket, wait_s: float) -> bytes:
        channel.settimeout(wait_s)
        while not self._received.endswith(b"\n"):
            if not (more := channel.recv(4096)):
                raise ConnectionError("it has ended")
            self._received += more
        answer, self._received, self._asked_s = json.loads(self._received), b"", None
        if "result" in answer:
            return bytes.fromhex(answer["result"])
        # Modules keep stale slots and sessions. Only a new process is sure to find a PKCS#11 token that is back.
        self.stop()
        if answer["pin_refused"]:
            self._refused = (self._pin, answer["problem"])
        raise KeyUnavailable(answer["problem"])

    def _start(
        self, uri: KeyUri, ask_pin: AskPin | None
    ) -> tuple[subprocess.Popen[bytes], socket.socket]:
        if importlib.util.find_spec("pkcs11") is None:
            raise KeyUnavailable(
                "python-pkcs11 is missing: run pip install '.[pkcs11]' in the clone"
            )
        if not os.path.isfile(uri.module):
            raise KeyUnavailable(f"the module {uri.module} is not there: check module-path")
        self._pin = _read_pin(uri, ask_pin)
        if self._refused is not None and self._refused[0] == self._pin:
            raise KeyUnavailable(self._refused[1])
        ours, theirs = socket.socketpair()
        with theirs:
            # What a module prints could have the PIN.
            process = subprocess.Popen(
                _WORKER, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
            )
        self._running = (process, ours)
        return self._running


_processes: dict[object, ModuleProcess] = {}


def process_for(uri: KeyUri) -> ModuleProcess:
    """Returns the process that all keys of a PKCS#11 token share. It has the rights of the present user."""
    return _processes.setdefault(
        (os.geteuid(), uri.module, uri.token, uri.pin_file), ModuleProcess()
    )


@atexit.register
def stop_processes() -> None:
    """Ends the processes of all modules."""
    while _processes:
        _processes.popitem()[1].stop()


def _read_pin(uri: KeyUri, ask_pin: AskPin | None) -> tuple[str, int]:
    """Returns the PIN, and when its file was written."""
    if uri.pin_file:
        try:
            with Path(uri.pin_file).open("rb") as file:
                found, pin = os.fstat(file.fileno()), file.readline(MAX_PIN_BYTES).rstrip(b"\r\n")
        except OSError as error:
            raise KeyUnavailable(f"{uri.pin_file} cannot be read: {error.strerror}") from None
        if found.st_mode & (stat.S_IROTH | stat.S_IWOTH):
            raise KeyUnavailable(
                f"{uri.pin_file} holds a PIN and is open to everybody: chmod o= it"
            )
        written_ns = found.st_mtime_ns
    elif ask_pin is not None:
        pin, written_ns = ask_pin(f"PIN of {uri.name}"), 0
    else:
        raise KeyUnavailable("nobody can be asked for the PIN: add pin-source to the URI")
    if not pin:
        raise KeyUnavailable("the PIN is empty")
    return pin.decode(errors="replace"), written_ns
