"""Exports spans and metrics with OpenTelemetry: by OTLP, or to Prometheus.

Only this module and `otlp` import OpenTelemetry. They are imported only if telemetry is on.
"""

from __future__ import annotations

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
    Kind,
    Metric,
    Reading,
    Span,
    Telemetry,
    TelemetryUnavailable,
)
from souverix.telemetry.settings import TelemetrySettings
from souverix.version import VERSION

SCOPE = "souverix"

#: Most spans that wait for the buffer. Further ones are dropped, because telemetry must never delay the program.
MAX_WAITING_SPANS = 8192

#: Time between two exports of spans, so that an operator finds a trace within seconds.
SPAN_DELAY_MS = 1_000

#: Time limit for each part to stop when the process ends.
STOP_TIMEOUT_S = 5.0


def start(
    settings: TelemetrySettings,
    service_name: str,
    resource: Mapping[str, str],
    directory: Path | None,
) -> Telemetry:
    """See `started.start`; here telemetry is on. Raises `TelemetryUnavailable`, and `ImportError` for a package."""
    process = Resource.create(
        {
            **resource,
            **dict(each.split("=", 1) for each in settings.resource_attributes),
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

            spans, values = otlp.new_exporters(settings, directory and directory / "telemetry")
            readers.append(PeriodicExportingMetricReader(values, settings.interval_s * 1000))
            sampler = ParentBased(TraceIdRatioBased(settings.sampling_ratio))
            traces = TracerProvider(sampler, process, shutdown_on_exit=False)
            traces.add_span_processor(BatchSpanProcessor(spans, MAX_WAITING_SPANS, SPAN_DELAY_MS))
            cleanup.callback(traces.shutdown)
            tracer = traces.get_tracer(SCOPE)
        meters = MeterProvider(readers, process, shutdown_on_exit=False)
        cleanup.callback(meters.shutdown, STOP_TIMEOUT_S * 1000)
        return _Exported(meters.get_meter(SCOPE), tracer, cleanup.pop_all().close)


def _serve_prometheus(settings: TelemetrySettings, cleanup: ExitStack) -> MetricReader:
    """Serves metrics for Prometheus in a separate thread. Raises `TelemetryUnavailable`."""
    import prometheus_client
    from opentelemetry.exporter.prometheus import PrometheusMetricReader

    from souverix.telemetry.scraping import ScrapeServer

    address, registry = settings.prometheus_address, prometheus_client.CollectorRegistry()
    try:
        server = ScrapeServer(address, settings.prometheus_allowed_networks)
    except OSError as error:
        raise TelemetryUnavailable(
            f"prometheus_address {address} cannot be bound ({error.strerror}); is it in use?"
        ) from error
    server.set_app(prometheus_client.make_wsgi_app(registry))
    thread = threading.Thread(target=server.serve_forever, name="prometheus", daemon=True)
    thread.start()
    cleanup.callback(thread.join, STOP_TIMEOUT_S)
    cleanup.callback(server.server_close)
    cleanup.callback(server.shutdown)
    return PrometheusMetricReader(registry=registry)


class _RecordedSpan(Span):
    def __init__(self, span: trace.Span) -> None:
        at = span.get_span_context()
        super().__init__(f"00-{at.trace_id:032x}-{at.span_id:016x}-{at.trace_flags:02x}")
        self._span = span
        self._failed = False

    def set(self, name: str, value: str | int | float | bool) -> None:
        self._span.set_attribute(name, value)

    def failed(self, error_type: str) -> None:
        self._failed = True
        self._span.set_status(trace.StatusCode.ERROR)
        self._span.set_attribute("error.type", error_type)

    def end(self) -> None:
        self._span.end()

    def __exit__(self, kind: type[BaseException] | None, error: object, traceback: object) -> None:
        super().__exit__(kind, error, traceback)
        if kind is not None and not self._failed:
            self.failed(kind.__name__)
        self._span.end()


class _Exported(Telemetry):
    is_on = True

    def __init__(
        self, meter: metrics.Meter, tracer: trace.Tracer | None, stop: Callable[[], None]
    ) -> None:
        """Without a tracer, only metrics are recorded."""
        self._meter = meter
        self._tracer = tracer
        self._stop = stop

    def span(
        self,
        name: str,
        *,
        kind: Kind = "INTERNAL",
        parent: str = "",
        links: Sequence[str] = (),
        attributes: Attributes | None = None,
    ) -> Span:
        if self._tracer is None:
            return super().span(name, parent=parent)
        parent_context, context = parent or CURRENT.get(), Context()
        if parent_context:
            context = trace.set_span_in_context(
                trace.NonRecordingSpan(_remote(parent_context)), context
            )
        others = [trace.Link(_remote(each)) for each in links]
        return _RecordedSpan(
            self._tracer.start_span(name, context, trace.SpanKind[kind], attributes, others)
        )

    def instrument(self, metric: Metric) -> Instrument:
        described = metric.name, metric.unit, metric.description
        if metric.kind == "counter":
            record = self._meter.create_counter(*described).add
        else:
            record = self._meter.create_histogram(
                *described, explicit_bucket_boundaries_advisory=metric.buckets
            ).record
        return lambda value, *attributes: record(value, _attributes_of(metric, attributes))

    def gauge(self, metric: Metric, read: Callable[[], Iterable[Reading]]) -> None:
        def observe(_: CallbackOptions) -> Iterable[Observation]:
            return [
                Observation(value, _attributes_of(metric, attributes))
                for value, *attributes in read()
            ]

        self._meter.create_observable_gauge(metric.name, [observe], metric.unit, metric.description)

    def stop(self) -> None:
        self._stop()


def _attributes_of(metric: Metric, attributes: Sequence[str]) -> dict[str, str]:
    return dict(zip(metric.attributes, attributes, strict=True))


def _remote(context: str) -> trace.SpanContext:
    _, trace_id, span_id, flags = (int(each, 16) for each in context.split("-"))
    return trace.SpanContext(trace_id, span_id, is_remote=True, trace_flags=trace.TraceFlags(flags))
