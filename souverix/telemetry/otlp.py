"""OTLP exporters that place a `Buffer` between the SDK and the receiver.

OpenTelemetry's exporters cannot send a previously serialised request, and do not report whether a failure is permanent.
This module therefore calls their transports directly, which still honour `OTEL_EXPORTER_OTLP_*` settings such as
headers and certificates. Because the transports are private APIs, the `otlp` extra pins one minor version of the
library.
"""

from collections.abc import Callable, Sequence
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

import grpc
from opentelemetry.exporter.otlp.proto.common.metrics_encoder import encode_metrics
from opentelemetry.exporter.otlp.proto.common.trace_encoder import encode_spans
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.metrics.export import MetricExporter, MetricExportResult, MetricsData
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import SpanExporter, SpanExportResult

from souverix.telemetry.buffer import MAX_PAUSE_S, Buffer, ReceiverUnavailable, RequestRejected
from souverix.telemetry.settings import TelemetrySettings

#: The timeout for one export. Generous because the transports report no progress, and waiting only delays the queue.
EXPORT_TIMEOUT_S = 600.0

#: How long to flush each signal at shutdown.
CLOSE_TIMEOUT_S = 2.5

#: From "Failures" in the OTLP specification. RESOURCE_EXHAUSTED is omitted because oversized requests also cause it.
_RETRYABLE_CODES = frozenset(
    {
        grpc.StatusCode.ABORTED,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.DATA_LOSS,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.OUT_OF_RANGE,
        grpc.StatusCode.UNAVAILABLE,
    }
)
_RETRYABLE_STATUSES = frozenset(
    {HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT}
)


def new_exporters(settings: TelemetrySettings, directory: Path | None) -> tuple[SpanExporter, MetricExporter]:
    """Creates the span and metric exporters, each with half of the buffer space. Raises `ImportError`."""
    url, timeout_s = settings.endpoint.rstrip("/"), EXPORT_TIMEOUT_S
    span_transport: Any
    metric_transport: Any
    if settings.protocol == "grpc":
        from opentelemetry.exporter.otlp.proto.grpc.metric_exporter import OTLPMetricExporter
        from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter

        options: Any = (("grpc.max_reconnect_backoff_ms", int(MAX_PAUSE_S * 1000)),)
        span_transport = OTLPSpanExporter(url, channel_options=options)
        metric_transport = OTLPMetricExporter(url, channel_options=options)
        send_spans = partial(_export_grpc, span_transport, ExportTraceServiceRequest.FromString)
        send_metrics = partial(_export_grpc, metric_transport, ExportMetricsServiceRequest.FromString)
    else:
        from opentelemetry.exporter.otlp.proto.http import metric_exporter, trace_exporter

        span_transport = trace_exporter.OTLPSpanExporter(f"{url}/v1/traces", timeout=timeout_s)
        metric_transport = metric_exporter.OTLPMetricExporter(f"{url}/v1/metrics", timeout=timeout_s)
        send_spans, send_metrics = partial(_export_http, span_transport), partial(_export_http, metric_transport)

    def create_buffer(signal: str, send: Callable[[bytes], None]) -> Buffer:
        max_bytes = int(settings.buffer_mib * 1024 * 1024 / 2)
        return Buffer(signal, send, directory and directory / signal, max_bytes)

    return (
        _BufferedSpanExporter(create_buffer("spans", send_spans), span_transport),
        _BufferedMetricExporter(create_buffer("metrics", send_metrics), metric_transport),
    )


def _export_grpc(exporter: Any, parse: Callable[[bytes], Any], request: bytes) -> None:
    try:
        exporter._client.Export(parse(request), metadata=exporter._headers, timeout=EXPORT_TIMEOUT_S)
    except grpc.RpcError as error:
        error_type = ReceiverUnavailable if error.code() in _RETRYABLE_CODES else RequestRejected
        raise error_type(f"{error.code().name}: {error.details()}") from error
    except ValueError as error:  # The channel was closed concurrently.
        raise ReceiverUnavailable(str(error)) from error


def _export_http(exporter: Any, request: bytes) -> None:
    result = exporter._client._submit(exporter._client._compress(request), EXPORT_TIMEOUT_S)
    status = result.status_code
    if status is None:
        raise ReceiverUnavailable(str(result.error))
    if status >= HTTPStatus.BAD_REQUEST:
        error_type = ReceiverUnavailable if status in _RETRYABLE_STATUSES else RequestRejected
        raise error_type(f"{status} {result.reason}")


class _BufferedSpanExporter(SpanExporter):
    def __init__(self, buffer: Buffer, transport: SpanExporter) -> None:
        self._buffer = buffer
        self._transport = transport

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        self._buffer.put(encode_spans(spans).SerializeToString())
        return SpanExportResult.SUCCESS

    def shutdown(self) -> None:
        self._buffer.close(CLOSE_TIMEOUT_S)
        self._transport.shutdown()


class _BufferedMetricExporter(MetricExporter):
    def __init__(self, buffer: Buffer, transport: MetricExporter) -> None:
        super().__init__(transport._preferred_temporality, transport._preferred_aggregation)
        self._buffer = buffer
        self._transport = transport

    def export(self, metrics_data: MetricsData, *_: Any, **__: Any) -> MetricExportResult:
        self._buffer.put(encode_metrics(metrics_data).SerializeToString())
        return MetricExportResult.SUCCESS

    def force_flush(self, *_: Any, **__: Any) -> bool:
        return True

    def shutdown(self, *_: Any, **__: Any) -> None:
        self._buffer.close(CLOSE_TIMEOUT_S)
        self._transport.shutdown()
