"""Trace context of a CLI invocation."""

from collections import ChainMap

import pytest

from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.telemetry.context import new_trace


def test_tracing_is_off_by_default() -> None:
    assert Session(ChainMap()).trace == ""


def test_supplied_trace_context_is_used_and_an_invalid_one_is_rejected() -> None:
    context = new_trace()
    assert Session(ChainMap({"traceparent": context})).trace == context
    with pytest.raises(BadInput, match="trace context"):
        _ = Session(ChainMap({"traceparent": "x"})).trace


def test_new_trace_is_started_and_its_id_printed(capsys: pytest.CaptureFixture[str]) -> None:
    trace = Session(ChainMap({"traceparent": "new"})).trace
    assert f"trace {trace.split('-')[1]}" in capsys.readouterr().err


def test_invalid_endpoint_is_rejected_with_a_hint() -> None:
    for endpoint in ("collector", "http://192.0.2.1:4317"):
        with pytest.raises(BadInput, match="--otlp-endpoint"):
            _ = Session(ChainMap({"otlp_endpoint": endpoint})).trace
