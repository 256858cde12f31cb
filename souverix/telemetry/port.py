"""The interface for spans and metrics. The base classes are no-ops, used when telemetry is disabled.

`exporting` contains the real implementation. Each binary defines its own metric catalogue.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple, Protocol, Self

from souverix.telemetry.context import CURRENT

Attributes = Mapping[str, str | int | float | bool]

#: The OpenTelemetry span kind.
SpanKind = Literal["INTERNAL", "SERVER", "CLIENT", "PRODUCER", "CONSUMER"]


class TelemetryUnavailable(Exception):
    """The configured telemetry could not be started."""


class Span:
    """A started span. A `with` block makes it the task's current span and ends it on exit.

    This base class records nothing and only propagates the caller's trace context.
    """

    def __init__(self, context: str = "") -> None:
        #: The span's trace context, or an empty string.
        self.context = context

    def set(self, name: str, value: str | int | float | bool) -> None:
        """Sets an attribute on the span."""

    def set_error(self, error_type: str) -> None:
        """Marks the span as failed. `error_type` must have low cardinality."""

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
    """A metric definition."""

    name: str
    kind: Literal["counter", "histogram", "gauge"]
    #: The UCUM unit: "s", "By", "{event}". Avoid "1", which gets a `_ratio` name suffix only when a collector is used.
    unit: str
    description: str
    #: The attribute names. Each must have low cardinality, such as a method, domain or peer, but never a node.
    attributes: tuple[str, ...] = ()
    #: Upper bounds of a histogram's buckets.
    buckets: tuple[float, ...] = ()


#: A gauge value followed by the metric's attribute values, in declaration order.
Reading = tuple[float, *tuple[str, ...]]


class Instrument(Protocol):
    """Records measurements."""

    def __call__(self, value: float, /, *attributes: str) -> None:
        """Records a value or adds it to a counter. `attributes` are the attribute values in declaration order."""


def _drop(value: float, /, *attributes: str) -> None:
    pass


class Telemetry:
    """A process's spans and metrics. This base class records nothing."""

    #: Whether anything is recorded. If not, callers should not compute expensive attributes.
    is_on = False

    def span(
        self,
        name: str,
        *,
        kind: SpanKind = "INTERNAL",
        parent: str = "",
        links: Sequence[str] = (),
        attributes: Attributes | None = None,
    ) -> Span:
        """Starts a span.

        Args:
            name: The span name.
            kind: The OpenTelemetry span kind.
            parent: The parent trace context. Defaults to the task's current span, or else starts a new trace.
            links: The trace contexts of related spans.
            attributes: The initial span attributes.
        """
        return Span(parent) if parent else NO_SPAN

    def instrument(self, metric: Metric) -> Instrument:
        """Creates a counter or a histogram."""
        return _drop

    def gauge(self, metric: Metric, read: Callable[[], Iterable[Reading]]) -> None:
        """Registers a gauge. `read` is called by another thread at each export, so it must be thread-safe."""

    def stop(self) -> None:
        """Flushes pending data and shuts down within a few seconds."""


NOOP_TELEMETRY = Telemetry()
