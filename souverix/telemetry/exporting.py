"""Exports spans and metrics with OpenTelemetry, over OTLP or to Prometheus.

Only this module and `otlp` import OpenTelemetry, and both are loaded only if telemetry is enabled.
"""

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from opentelemetry import metrics, trace
from opentelemetry.context import Context
from opentelemetry.metrics import CallbackOptions, Observation
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import MetricReader, PeriodicExportingMetricReader
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased

from souverix.telemetry.context import CURRENT
from souverix.telemetry.port import (
    Attributes,
    Instrument,
    Metric,
    Reading,
    Span,
    SpanKind,
    Telemetry,
    TelemetryUnavailable,
)
from souverix.telemetry.settings import TelemetrySettings
from souverix.version import VERSION

SCOPE = "souverix"

#: The span queue size. Additional spans are dropped, because telemetry must never block the process.
MAX_WAITING_SPANS = 8192

#: The span export interval. Kept short so that traces appear within seconds.
SPAN_DELAY_MS = 1_000

#: The shutdown timeout for each telemetry component.
STOP_TIMEOUT_S = 5.0


def start(
    settings: TelemetrySettings, service_name: str, resource: Mapping[str, str], directory: Path | None
) -> Telemetry:
    """Starts the exporters enabled in `settings`. The arguments are the same as for `startup.start`.

    Raises `TelemetryUnavailable`, and `ImportError` if an optional package is missing.
    """
    otel_resource = Resource.create(
        {
            **resource,
            **dict(pair.split("=", 1) for pair in settings.resource_attributes),
            "service.name": settings.service_name or service_name,
            "service.version": VERSION,
        }
    )
    readers: list[MetricReader] = []
    tracer: trace.Tracer | None = None
    with ExitStack() as cleanup:
        if settings.prometheus_address:
            readers.append(_serve_prometheus(settings, cleanup))
        if settings.endpoint:
            from souverix.telemetry import otlp

            span_exporter, metric_exporter = otlp.new_exporters(settings, directory and directory / "telemetry")
            readers.append(PeriodicExportingMetricReader(metric_exporter, settings.interval_s * 1000))
            sampler = ParentBased(TraceIdRatioBased(settings.sampling_ratio))
            traces = TracerProvider(sampler, otel_resource, shutdown_on_exit=False)
            traces.add_span_processor(BatchSpanProcessor(span_exporter, MAX_WAITING_SPANS, SPAN_DELAY_MS))
            cleanup.callback(traces.shutdown)
            tracer = traces.get_tracer(SCOPE)
        meters = MeterProvider(readers, otel_resource, shutdown_on_exit=False)
        cleanup.callback(meters.shutdown, STOP_TIMEOUT_S * 1000)
        return _ExportingTelemetry(meters.get_meter(SCOPE), tracer, cleanup.pop_all().close)


def _serve_prometheus(settings: TelemetrySettings, cleanup: ExitStack) -> MetricReader:
    """Serves metrics for Prometheus in a separate thread. Raises `TelemetryUnavailable`."""
    import prometheus_client
    from opentelemetry.exporter.prometheus import PrometheusMetricReader

    from souverix.telemetry.scraping import ScrapeServer

    address, registry = settings.prometheus_address, prometheus_client.CollectorRegistry()
    try:
        server = ScrapeServer(address, settings.prometheus_allowed_networks)
    except OSError as error:
        raise TelemetryUnavailable(f"failed to listen on prometheus_address {address}: {error.strerror}") from error
    server.set_app(prometheus_client.make_wsgi_app(registry))
    thread = threading.Thread(target=server.serve_forever, name="prometheus", daemon=True)
    thread.start()
    cleanup.callback(thread.join, STOP_TIMEOUT_S)
    cleanup.callback(server.server_close)
    cleanup.callback(server.shutdown)
    return PrometheusMetricReader(registry=registry)


class _RecordedSpan(Span):
    def __init__(self, span: trace.Span) -> None:
        context = span.get_span_context()
        super().__init__(f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}")
        self._span = span
        self._has_failed = False

    def set(self, name: str, value: str | int | float | bool) -> None:
        self._span.set_attribute(name, value)

    def set_error(self, error_type: str) -> None:
        self._has_failed = True
        self._span.set_status(trace.StatusCode.ERROR)
        self._span.set_attribute("error.type", error_type)

    def end(self) -> None:
        self._span.end()

    def __exit__(self, kind: type[BaseException] | None, error: object, traceback: object) -> None:
        super().__exit__(kind, error, traceback)
        if kind is not None and not self._has_failed:
            self.set_error(kind.__name__)
        self._span.end()


class _ExportingTelemetry(Telemetry):
    is_on = True

    def __init__(self, meter: metrics.Meter, tracer: trace.Tracer | None, stop: Callable[[], None]) -> None:
        """Without a tracer, only metrics are recorded."""
        self._meter = meter
        self._tracer = tracer
        self._stop = stop

    def span(
        self,
        name: str,
        *,
        kind: SpanKind = "INTERNAL",
        parent: str = "",
        links: Sequence[str] = (),
        attributes: Attributes | None = None,
    ) -> Span:
        if self._tracer is None:
            return super().span(name, parent=parent)
        parent_context, context = parent or CURRENT.get(), Context()
        if parent_context:
            context = trace.set_span_in_context(trace.NonRecordingSpan(_parse_span_context(parent_context)), context)
        span_links = [trace.Link(_parse_span_context(link)) for link in links]
        return _RecordedSpan(self._tracer.start_span(name, context, trace.SpanKind[kind], attributes, span_links))

    def instrument(self, metric: Metric) -> Instrument:
        definition = metric.name, metric.unit, metric.description
        if metric.kind == "counter":
            record = self._meter.create_counter(*definition).add
        else:
            record = self._meter.create_histogram(
                *definition, explicit_bucket_boundaries_advisory=metric.buckets
            ).record
        return lambda value, *attributes: record(value, _build_attributes(metric, attributes))

    def gauge(self, metric: Metric, read: Callable[[], Iterable[Reading]]) -> None:
        def observe(_: CallbackOptions) -> Iterable[Observation]:
            return [Observation(value, _build_attributes(metric, attributes)) for value, *attributes in read()]

        self._meter.create_observable_gauge(metric.name, [observe], metric.unit, metric.description)

    def stop(self) -> None:
        self._stop()


def _build_attributes(metric: Metric, attributes: Sequence[str]) -> dict[str, str]:
    return dict(zip(metric.attributes, attributes, strict=True))


def _parse_span_context(context: str) -> trace.SpanContext:
    _, trace_id, span_id, flags = (int(part, 16) for part in context.split("-"))
    return trace.SpanContext(trace_id, span_id, is_remote=True, trace_flags=trace.TraceFlags(flags))
