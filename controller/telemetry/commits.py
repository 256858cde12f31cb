"""Records each commit: duration, size, number of requests, and a span."""

import time
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from itertools import islice

from controller.telemetry import catalogue
from souverix.telemetry.port import NO_SPAN, Telemetry

#: Maximum number of request traces that a commit span links to. A commit can contain a thousand requests.
MAX_LINKS = 32


class CommitTelemetry:
    """Records the commits of one journal."""

    def __init__(self, telemetry: Telemetry) -> None:
        self._telemetry = telemetry
        self._duration = telemetry.instrument(catalogue.COMMIT_DURATION)
        self._size = telemetry.instrument(catalogue.COMMIT_SIZE)
        self._requests = telemetry.instrument(catalogue.COMMIT_REQUESTS)

    def append(self, requests: int, size_bytes: int, traces: Iterable[str]) -> AbstractContextManager[object]:
        """Returns a context manager that measures a log append.

        `traces` yields the requests' trace contexts, and is consumed only if telemetry is enabled.
        """
        return self._record(requests, size_bytes, traces) if self._telemetry.is_on else NO_SPAN

    @contextmanager
    def _record(self, request_count: int, size_bytes: int, traces: Iterable[str]) -> Iterator[None]:
        """Records the append as a span in the first traced request's trace, with links to the other requests."""
        start_s = time.monotonic()
        links = list(islice(filter(None, traces), MAX_LINKS + 1))
        attributes = {"souverix.commit.requests": request_count, "souverix.commit.size": size_bytes}
        span = (
            self._telemetry.span("log.append", parent=links[0], links=links[1:], attributes=attributes)
            if links
            else NO_SPAN
        )
        with span:
            yield
        self._duration(time.monotonic() - start_s)
        self._size(size_bytes)
        self._requests(request_count)
