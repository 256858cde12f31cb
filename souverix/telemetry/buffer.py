"""Keeps exported telemetry until its receiver has taken it, also through a restart.

Each request is a compressed file with a rising number as its name. Files are not synced: most are deleted before they
reach the disk, and a power failure loses only the last seconds. What the disk does not take waits in memory, because a
full disk is when metrics are needed most.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import zlib
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

_log = logging.getLogger(__name__)

#: Compressed requests that wait in memory: some ten thousand spans.
MAX_MEMORY_BYTES = 1024 * 1024

#: A file takes whole blocks of the disk.
BLOCK_BYTES = 4096

#: Pauses after a failed export. They double. gRPC pauses too, so a receiver that is back is found within a minute.
INITIAL_PAUSE_S = 0.5
MAX_PAUSE_S = 30.0


class ReceiverUnavailable(Exception):
    """The request may succeed later."""


class RequestRejected(Exception):
    """The receiver will never take this request."""


class _Request(NamedTuple):
    content: Path | bytes
    size_bytes: int


class Buffer:
    """The requests of one signal, sent in order by a thread. If they exceed a bound, the oldest are dropped.

    `send` delivers a request; it raises `ReceiverUnavailable` or `RequestRejected`. Files in `directory` take at most
    `max_bytes`. Without a directory, requests wait in memory.
    """

    def __init__(
        self, signal: str, send: Callable[[bytes], None], directory: Path | None, max_bytes: int
    ) -> None:
        self._signal = signal
        self._send = send
        self._directory = directory
        self._max_bytes = {True: max_bytes, False: MAX_MEMORY_BYTES}
        #: By whether they are on disk.
        self._held_bytes = {True: 0, False: 0}
        self._waiting: deque[_Request] = deque()
        self._last_number = 0
        self._dropped = 0
        self._is_failing = False
        self._is_closed = False
        self._changed = threading.Condition()
        for path in sorted(directory.glob("[0-9]" * 12)) if directory else ():
            with contextlib.suppress(OSError):
                self._last_number = int(path.name)
                self._append(_Request(path, _on_disk(path.stat().st_size)))
        threading.Thread(target=self._run, name=f"telemetry-{signal}", daemon=True).start()

    def put(self, request: bytes) -> None:
        """Adds a serialised request."""
        packed = zlib.compress(request)
        with self._changed:
            self._append(self._store(packed) or _Request(packed, len(packed)))
            self._changed.notify_all()

    def close(self, timeout_s: float) -> None:
        """Sends what waits, for at most `timeout_s` and until an export fails. Files stay for the next start."""
        with self._changed:
            self._changed.wait_for(lambda: self._is_failing or not self._waiting, timeout_s)
            self._is_closed = True
            self._changed.notify_all()

    def _store(self, packed: bytes) -> _Request | None:
        if self._directory is None or _on_disk(len(packed)) > self._max_bytes[True]:
            return None
        self._last_number += 1
        path = self._directory / f"{self._last_number:012}"
        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            path.write_bytes(packed)
        except OSError:
            _delete(path)
            return None
        return _Request(path, _on_disk(len(packed)))

    def _append(self, request: _Request) -> None:
        place = isinstance(request.content, Path)
        self._waiting.append(request)
        self._held_bytes[place] += request.size_bytes
        while self._held_bytes[place] > self._max_bytes[place]:
            if not self._dropped:
                _log.warning(
                    "telemetry buffer is full; dropping the oldest data",
                    extra={"signal": self._signal},
                )
            self._dropped += 1
            self._remove(next(r for r in self._waiting if isinstance(r.content, Path) == place))

    def _remove(self, request: _Request) -> None:
        self._waiting.remove(request)
        self._held_bytes[isinstance(request.content, Path)] -= request.size_bytes
        if isinstance(request.content, Path):
            _delete(request.content)

    def _run(self) -> None:
        pause_s = INITIAL_PAUSE_S
        while request := self._next():
            failure = self._export(request)
            with self._changed:
                if self._is_closed:
                    return
                if failure is not None:
                    self._note(failure)
                if not failure and request in self._waiting:
                    self._remove(request)
                self._changed.notify_all()
                if failure:
                    self._changed.wait_for(lambda: self._is_closed, pause_s)
            pause_s = min(2 * pause_s, MAX_PAUSE_S) if failure else INITIAL_PAUSE_S

    def _next(self) -> _Request | None:
        """Waits for a request. None: the buffer is closed."""
        with self._changed:
            self._changed.wait_for(lambda: self._waiting or self._is_closed)
            return None if self._is_closed else self._waiting[0]

    def _export(self, request: _Request) -> str | None:
        """Returns why the request must be sent again; empty if the receiver has answered, None if it is unreadable."""
        content = request.content
        try:
            self._send(
                zlib.decompress(content.read_bytes() if isinstance(content, Path) else content)
            )
        except ReceiverUnavailable as error:
            return str(error)
        except (RequestRejected, OSError, zlib.error) as error:
            _log.warning("dropped telemetry", extra={"signal": self._signal, "cause": str(error)})
            return "" if isinstance(error, RequestRejected) else None
        except Exception as error:  # noqa: BLE001 the thread must survive any failure
            _log.exception("telemetry export failed; retrying", extra={"signal": self._signal})
            return repr(error)
        return ""

    def _note(self, failure: str) -> None:
        """Logs the beginning and the end of an outage."""
        if failure and not self._is_failing:
            _log.warning(
                "telemetry receiver unavailable; buffering",
                extra={"signal": self._signal, "cause": failure},
            )
        elif self._is_failing and not failure:
            _log.info(
                "telemetry receiver available again",
                extra={"signal": self._signal, "dropped_requests": self._dropped},
            )
            self._dropped = 0
        self._is_failing = bool(failure)


def _on_disk(size_bytes: int) -> int:
    return -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES


def _delete(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()
