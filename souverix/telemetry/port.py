"""The interface for spans and metrics. The implementation here records nothing, and is used while telemetry is off.

`exporting` has the implementation that records. Each program has its own catalogue of metrics.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple, Protocol, Self

from souverix.telemetry.context import CURRENT

Attributes = Mapping[str, str | int | float | bool]

#: The role of a span in its process, as OpenTelemetry names it.
Kind = Literal["INTERNAL", "SERVER", "CLIENT", "PRODUCER", "CONSUMER"]


class TelemetryUnavailable(Exception):
    """The requested telemetry is not available; the message says why, and what to do."""


class Span:
    """A piece of work that has begun. A `with` block makes it the current span of the task, and ends it.

    This implementation records nothing, and only passes on the trace context of a caller.
    """

    def __init__(self, context: str = "") -> None:
        #: Its position in a trace, or empty.
        self.context = context

    def set(self, name: str, value: str | int | float | bool) -> None:
        """Adds an attribute that was not known at the start."""

    def failed(self, error_type: str) -> None:
        """Marks the work as failed. `error_type` must come from a small set of words."""

    def end(self) -> None:
        """Ends the span. Only needed without a `with` block."""

    def __enter__(self) -> Self:
        if self.context:
            self._token = CURRENT.set(self.context)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, traceback: object) -> None:
        if self.context:
            CURRENT.reset(self._token)


NO_SPAN = Span()


class Metric(NamedTuple):
    """One metric of a catalogue."""

    name: str
    kind: Literal["counter", "histogram", "gauge"]
    #: UCUM unit: "s", "By", "{event}". Never "1", for which only a collector appends `_ratio` to the name.
    unit: str
    description: str
    #: Names of its attributes. Each must have few values (a method, a domain, a peer), so never a node.
    attributes: tuple[str, ...] = ()
    #: Upper bounds of a histogram's buckets.
    buckets: tuple[float, ...] = ()


#: A value of a gauge, and the values of the metric's attributes in their order.
Reading = tuple[float, *tuple[str, ...]]


class Instrument(Protocol):
    """Records measurements."""

    def __call__(self, value: float, /, *attributes: str) -> None:
        """Records a value, or adds it to a counter. Takes the values of the metric's attributes in their order."""


def _drop(value: float, /, *attributes: str) -> None:
    pass


class Telemetry:
    """The spans and metrics of one process. This implementation records none."""

    #: Whether anything is recorded. If not, callers should not compute expensive attributes.
    is_on = False

    def span(
        self,
        name: str,
        *,
        kind: Kind = "INTERNAL",
        parent: str = "",
        links: Sequence[str] = (),
        attributes: Attributes | None = None,
    ) -> Span:
        """Starts a span below the trace context `parent`, and links it to others.

        Without a parent: below the task's current span, or as the start of a new trace.
        """
        return Span(parent) if parent else NO_SPAN

    def instrument(self, metric: Metric) -> Instrument:
        """Creates a counter or a histogram."""
        return _drop

    def gauge(self, metric: Metric, read: Callable[[], Iterable[Reading]]) -> None:
        """Registers a gauge. `read` is called by another thread at each export, so it must be thread-safe."""

    def stop(self) -> None:
        """Sends waiting data and stops; takes a few seconds at most."""


OFF = Telemetry()
