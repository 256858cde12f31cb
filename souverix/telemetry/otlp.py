"""Exporters for OTLP that put a `Buffer` between the SDK and the receiver.

OpenTelemetry's exporters cannot send a request that was serialised earlier, and do not tell whether a failure is final.
So their transports are used directly. These keep what the `OTEL_EXPORTER_OTLP_*` variables say, such as headers and
certificates. They are not public, so the extra `otlp` allows only one minor version of the library.
"""

from __future__ import annotations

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

#: Time limit of one export. The transports show no progress, and a long wait only delays later requests.
EXPORT_TIMEOUT_S = 600.0

#: How long each signal is still sent when the process ends.
CLOSE_TIMEOUT_S = 2.5

#: "OTLP Specification", Failures. RESOURCE_EXHAUSTED is left out, because it also answers a request that is too large.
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
    {
        HTTPStatus.TOO_MANY_REQUESTS,
        HTTPStatus.BAD_GATEWAY,
        HTTPStatus.SERVICE_UNAVAILABLE,
        HTTPStatus.GATEWAY_TIMEOUT,
    }
)


def new_exporters(
    settings: TelemetrySettings, directory: Path | None
) -> tuple[SpanExporter, MetricExporter]:
    """Returns the exporters of spans and metrics. Each has half of the buffer. Raises `ImportError`."""
    url, timeout_s = settings.endpoint.rstrip("/"), EXPORT_TIMEOUT_S
    spans: Any
    values: Any
    if settings.protocol == "grpc":
        from opentelemetry.exporter.otlp.proto.grpc.metric_exporter import OTLPMetricExporter
        from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter

        options: Any = (("grpc.max_reconnect_backoff_ms", int(MAX_PAUSE_S * 1000)),)
        spans = OTLPSpanExporter(url, channel_options=options)
        values = OTLPMetricExporter(url, channel_options=options)
        send_spans = partial(_call, spans, ExportTraceServiceRequest.FromString)
        send_values = partial(_call, values, ExportMetricsServiceRequest.FromString)
    else:
        from opentelemetry.exporter.otlp.proto.http import metric_exporter, trace_exporter

        spans = trace_exporter.OTLPSpanExporter(f"{url}/v1/traces", timeout=timeout_s)
        values = metric_exporter.OTLPMetricExporter(f"{url}/v1/metrics", timeout=timeout_s)
        send_spans, send_values = partial(_post, spans), partial(_post, values)

    def buffer(signal: str, send: Callable[[bytes], None]) -> Buffer:
        max_bytes = int(settings.buffer_mib * 1024 * 1024 / 2)
        return Buffer(signal, send, directory and directory / signal, max_bytes)

    return (
        _Spans(buffer("spans", send_spans), spans),
        _Metrics(buffer("metrics", send_values), values),
    )


def _call(exporter: Any, parse: Callable[[bytes], Any], request: bytes) -> None:
    try:
        exporter._client.Export(
            parse(request), metadata=exporter._headers, timeout=EXPORT_TIMEOUT_S
        )
    except grpc.RpcError as error:
        failure = ReceiverUnavailable if error.code() in _RETRYABLE_CODES else RequestRejected
        raise failure(f"{error.code().name}: {error.details()}") from error
    except ValueError as error:  # The channel was closed meanwhile.
        raise ReceiverUnavailable(str(error)) from error


def _post(exporter: Any, request: bytes) -> None:
    result = exporter._client._submit(exporter._client._compress(request), EXPORT_TIMEOUT_S)
    status = result.status_code
    if status is None:
        raise ReceiverUnavailable(str(result.error))
    if status >= HTTPStatus.BAD_REQUEST:
        failure = ReceiverUnavailable if status in _RETRYABLE_STATUSES else RequestRejected
        raise failure(f"{status} {result.reason}")


class _Spans(SpanExporter):
    def __init__(self, buffer: Buffer, transport: SpanExporter) -> None:
        self._buffer = buffer
        self._transport = transport

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        self._buffer.put(encode_spans(spans).SerializeToString())
        return SpanExportResult.SUCCESS

    def shutdown(self) -> None:
        self._buffer.close(CLOSE_TIMEOUT_S)
        self._transport.shutdown()


class _Metrics(MetricExporter):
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
