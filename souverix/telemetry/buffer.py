"""Buffers telemetry until the receiver accepts it, including across restarts.

Each request is stored as a compressed, sequentially numbered file. Files are not fsynced, because most are deleted
before they reach the disk and a power failure loses only the last few seconds. Requests that cannot be written are
buffered in memory, because metrics matter most when the disk is full.
"""

import contextlib
import logging
import threading
import zlib
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

_log = logging.getLogger(__name__)

#: The memory limit for compressed requests, which is enough for roughly ten thousand spans.
MAX_MEMORY_BYTES = 1024 * 1024

#: File sizes are rounded up to this block size when computing disk usage.
BLOCK_BYTES = 4096

#: Exponential backoff after a failed export. Combined with gRPC's own backoff, recovery takes at most a minute.
INITIAL_PAUSE_S = 0.5
MAX_PAUSE_S = 30.0


class ReceiverUnavailable(Exception):
    """The export failed temporarily and should be retried."""


class RequestRejected(Exception):
    """The receiver permanently rejected the request."""


class _Request(NamedTuple):
    content: Path | bytes
    size_bytes: int


class Buffer:
    """Queues one signal's export requests and sends them in order on a thread. When full, drops the oldest.

    Args:
        signal: The signal name for logs, such as "spans".
        send: Delivers one request. Raises `ReceiverUnavailable` or `RequestRejected`.
        directory: Where to store requests, or None to buffer only in memory.
        max_bytes: The maximum disk usage of `directory`.
    """

    def __init__(self, signal: str, send: Callable[[bytes], None], directory: Path | None, max_bytes: int) -> None:
        self._signal = signal
        self._send = send
        self._directory = directory
        self._max_bytes = {True: max_bytes, False: MAX_MEMORY_BYTES}
        #: Keyed by location: True for disk, False for memory.
        self._used_bytes = {True: 0, False: 0}
        self._queue: deque[_Request] = deque()
        self._last_number = 0
        self._dropped_count = 0
        self._is_failing = False
        self._is_closed = False
        self._changed = threading.Condition()
        for path in sorted(directory.glob("[0-9]" * 12)) if directory else ():
            with contextlib.suppress(OSError):
                self._last_number = int(path.name)
                self._append(_Request(path, _disk_usage_bytes(path.stat().st_size)))
        threading.Thread(target=self._run, name=f"telemetry-{signal}", daemon=True).start()

    def put(self, request: bytes) -> None:
        """Adds a serialised request."""
        compressed_request = zlib.compress(request)
        with self._changed:
            self._append(self._store(compressed_request) or _Request(compressed_request, len(compressed_request)))
            self._changed.notify_all()

    def close(self, timeout_s: float) -> None:
        """Flushes the queue until `timeout_s` elapses or an export fails. Unsent files remain for the next start."""
        with self._changed:
            self._changed.wait_for(lambda: self._is_failing or not self._queue, timeout_s)
            self._is_closed = True
            self._changed.notify_all()

    def _store(self, compressed_request: bytes) -> _Request | None:
        if self._directory is None or _disk_usage_bytes(len(compressed_request)) > self._max_bytes[True]:
            return None
        self._last_number += 1
        path = self._directory / f"{self._last_number:012}"
        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            path.write_bytes(compressed_request)
        except OSError:
            _delete(path)
            return None
        return _Request(path, _disk_usage_bytes(len(compressed_request)))

    def _append(self, request: _Request) -> None:
        is_on_disk = isinstance(request.content, Path)
        self._queue.append(request)
        self._used_bytes[is_on_disk] += request.size_bytes
        while self._used_bytes[is_on_disk] > self._max_bytes[is_on_disk]:
            if not self._dropped_count:
                _log.warning("telemetry buffer is full; dropping the oldest data", extra={"signal": self._signal})
            self._dropped_count += 1
            self._remove(
                next(
                    queued_request
                    for queued_request in self._queue
                    if isinstance(queued_request.content, Path) == is_on_disk
                )
            )

    def _remove(self, request: _Request) -> None:
        self._queue.remove(request)
        self._used_bytes[isinstance(request.content, Path)] -= request.size_bytes
        if isinstance(request.content, Path):
            _delete(request.content)

    def _run(self) -> None:
        backoff_s = INITIAL_PAUSE_S
        while request := self._wait_for_request():
            failure = self._export(request)
            with self._changed:
                if self._is_closed:
                    return
                if failure is not None:
                    self._record_outcome(failure)
                if not failure and request in self._queue:
                    self._remove(request)
                self._changed.notify_all()
                if failure:
                    self._changed.wait_for(lambda: self._is_closed, backoff_s)
            backoff_s = min(2 * backoff_s, MAX_PAUSE_S) if failure else INITIAL_PAUSE_S

    def _wait_for_request(self) -> _Request | None:
        """Waits for the next request. Returns None once the buffer is closed."""
        with self._changed:
            self._changed.wait_for(lambda: self._queue or self._is_closed)
            return None if self._is_closed else self._queue[0]

    def _export(self, request: _Request) -> str | None:
        """Sends one request.

        Returns an error message if it must be retried, an empty string if the receiver accepted or rejected it, and
        None if the buffered data is unreadable.
        """
        content = request.content
        try:
            self._send(zlib.decompress(content.read_bytes() if isinstance(content, Path) else content))
        except ReceiverUnavailable as error:
            return str(error)
        except (RequestRejected, OSError, zlib.error) as error:
            _log.warning("dropped telemetry", extra={"signal": self._signal, "cause": str(error)})
            return "" if isinstance(error, RequestRejected) else None
        except Exception as error:  # noqa: BLE001 the thread must survive any failure
            _log.exception("telemetry export failed; retrying", extra={"signal": self._signal})
            return repr(error)
        return ""

    def _record_outcome(self, failure: str) -> None:
        """Logs when the receiver becomes unavailable and when it recovers."""
        if failure and not self._is_failing:
            _log.warning("telemetry receiver unavailable; buffering", extra={"signal": self._signal, "cause": failure})
        elif self._is_failing and not failure:
            _log.info(
                "telemetry receiver available again",
                extra={"signal": self._signal, "dropped_requests": self._dropped_count},
            )
            self._dropped_count = 0
        self._is_failing = bool(failure)


def _disk_usage_bytes(size_bytes: int) -> int:
    return -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES


def _delete(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()
