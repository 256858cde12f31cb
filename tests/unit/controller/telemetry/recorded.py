"""Telemetry that records everything, for tests."""

from collections.abc import Callable, Iterable, Sequence

from souverix.telemetry.context import new_trace
from souverix.telemetry.port import Attributes, Instrument, Metric, Reading, Span, SpanKind, Telemetry


class RecordedSpan(Span):
    """A recorded span."""

    def __init__(self, name: str, parent: str, links: Sequence[str], attributes: Attributes) -> None:
        trace_id = (parent or new_trace())[3:35]
        super().__init__(f"00-{trace_id}{new_trace()[35:]}")
        self.name = name
        self.parent = parent
        self.links = links
        self.attributes = dict(attributes)
        self.error = ""
        self.ended = False

    def set(self, name: str, value: str | int | float | bool) -> None:
        self.attributes[name] = value

    def set_error(self, error_type: str) -> None:
        self.error = error_type

    def end(self) -> None:
        self.ended = True

    def __exit__(self, kind: type[BaseException] | None, error: object, traceback: object) -> None:
        super().__exit__(kind, error, traceback)
        self.end()


class RecordingTelemetry(Telemetry):
    """Records all spans, the values of counters and histograms, and the functions that read gauges."""

    is_on = True

    def __init__(self) -> None:
        self.spans: list[RecordedSpan] = []
        self.values: dict[str, list[Reading]] = {}
        self.gauges: dict[str, Callable[[], Iterable[Reading]]] = {}

    def span(
        self,
        name: str,
        *,
        kind: SpanKind = "INTERNAL",
        parent: str = "",
        links: Sequence[str] = (),
        attributes: Attributes | None = None,
    ) -> RecordedSpan:
        span = RecordedSpan(name, parent, links, attributes or {})
        self.spans.append(span)
        return span

    def instrument(self, metric: Metric) -> Instrument:
        values = self.values.setdefault(metric.name, [])
        return lambda value, *attributes: values.append((value, *attributes))

    def gauge(self, metric: Metric, read: Callable[[], Iterable[Reading]]) -> None:
        self.gauges[metric.name] = read
