"""Spans and metrics with telemetry enabled and disabled."""

import subprocess
import sys
import urllib.request

import pytest
from prometheus_client.parser import text_string_to_metric_families

from souverix.telemetry.context import current, new_trace
from souverix.telemetry.port import NO_SPAN, NOOP_TELEMETRY, Metric, TelemetryUnavailable
from souverix.telemetry.settings import TelemetrySettings
from souverix.telemetry.startup import start
from tests.process.otlp_receiver import OtlpReceiver
from tests.support.processes.starter import free_port


def test_disabled_telemetry_creates_no_spans_but_propagates_context() -> None:
    assert NOOP_TELEMETRY.span("x") is NO_SPAN
    context = new_trace()
    with NOOP_TELEMETRY.span("x", parent=context) as span:
        assert span.context == context
        assert current() == context
        with NOOP_TELEMETRY.span("y"):
            assert current() == context
    assert current() == ""


def test_empty_configuration_does_not_start_telemetry() -> None:
    assert start(TelemetrySettings(), "x", {}) is NOOP_TELEMETRY


def test_spans_are_current_in_their_block_and_exported_with_their_parent() -> None:
    parent, other = new_trace(), new_trace()
    with OtlpReceiver() as receiver:
        settings = TelemetrySettings(endpoint=f"http://{receiver.address}", sampling_ratio=0.0)
        telemetry = start(settings, "x", {"service.instance.id": "r1"})
        with telemetry.span("upper", parent=parent, links=[other], attributes={"a": 1}) as upper:
            assert current() == upper.context
            with telemetry.span("lower") as lower:
                lower.set("b", "c")
            assert current() == upper.context
        with telemetry.span("not recorded: no caller wants it, and the ratio is 0"):
            pass
        telemetry.stop()
        sent = {span.name: span for span in receiver.spans()}
    trace_id, caller = parent.split("-")[1:3]
    assert set(sent) == {"upper", "lower"}
    assert (sent["upper"].trace_id, sent["upper"].parent_id) == (trace_id, caller)
    assert (sent["upper"].service, sent["upper"].instance) == ("x", "r1")
    assert sent["upper"].attributes == {"a": "1"}
    assert sent["upper"].links == (other.split("-")[1],)
    assert (sent["lower"].trace_id, sent["lower"].parent_id) == (trace_id, sent["upper"].span_id)
    assert sent["lower"].attributes == {"b": "c"}


def test_failed_span_records_the_first_cause() -> None:
    def fail(name: str, cause: str) -> None:
        with telemetry.span(name) as span:
            if cause:
                span.set_error(cause)
            raise KeyError(name)

    with OtlpReceiver() as receiver:
        telemetry = start(TelemetrySettings(endpoint=f"http://{receiver.address}"), "x", {})
        for name, cause in (("explained", "NOT_FOUND"), ("unexplained", "")):
            with pytest.raises(KeyError):
                fail(name, cause)
        telemetry.stop()
        causes = {span.name: span.attributes["error.type"] for span in receiver.spans()}
    assert causes == {"explained": "NOT_FOUND", "unexplained": "KeyError"}


def test_metrics_are_scraped_with_their_attributes() -> None:
    port = free_port()
    telemetry = start(TelemetrySettings(prometheus_address=f"127.0.0.1:{port}"), "x", {})
    try:
        telemetry.instrument(Metric("calls", "counter", "{call}", "Calls", ("code",)))(2, "OK")
        took = Metric("took", "histogram", "s", "Time", buckets=(1.0, 2.0))
        telemetry.instrument(took)(1.5)
        telemetry.gauge(Metric("links", "gauge", "{link}", "Links", ("peer",)), lambda: [(3, "a")])
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as page:
            families = list(text_string_to_metric_families(page.read().decode()))
    finally:
        telemetry.stop()
    samples = {sample.name: sample for family in families for sample in family.samples}
    assert (samples["calls_total"].labels["code"], samples["calls_total"].value) == ("OK", 2)
    assert (samples["links"].labels["peer"], samples["links"].value) == ("a", 3)
    assert samples["took_seconds_sum"].value == 1.5


WITHOUT = """
import sys
sys.modules["opentelemetry"] = None
sys.modules["prometheus_client"] = None
import controller.main, souverix.node.main, souverix.cli.invocation
from souverix.telemetry.port import NOOP_TELEMETRY, TelemetryUnavailable
from souverix.telemetry.settings import TelemetrySettings
from souverix.telemetry.startup import start
assert start(TelemetrySettings(), "x", {}) is NOOP_TELEMETRY
try:
    start(TelemetrySettings(endpoint="http://127.0.0.1:4317"), "x", {})
except TelemetryUnavailable as error:
    print(error)
"""


def test_opentelemetry_is_required_only_when_telemetry_is_enabled() -> None:
    done = subprocess.run([sys.executable, "-c", WITHOUT], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert ".[otlp]" in done.stdout


def test_address_in_use_is_reported() -> None:
    port = free_port()
    settings = TelemetrySettings(prometheus_address=f"127.0.0.1:{port}")
    first = start(settings, "x", {})
    try:
        with pytest.raises(TelemetryUnavailable, match=str(port)):
            start(settings, "x", {})
    finally:
        first.stop()
