"""The trace that a run of the command line belongs to."""

from __future__ import annotations

from collections import ChainMap

import pytest

from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.telemetry.context import new_trace


def test_none_is_the_default() -> None:
    assert Session(ChainMap()).trace == ""


def test_a_given_one_is_taken_and_nonsense_refused() -> None:
    context = new_trace()
    assert Session(ChainMap({"traceparent": context})).trace == context
    with pytest.raises(BadInput, match="trace context"):
        _ = Session(ChainMap({"traceparent": "x"})).trace


def test_a_new_one_is_begun_and_named(capsys: pytest.CaptureFixture[str]) -> None:
    trace = Session(ChainMap({"traceparent": "new"})).trace
    assert f"trace {trace.split('-')[1]}" in capsys.readouterr().err


def test_an_endpoint_that_is_none_is_refused_with_the_next_step() -> None:
    for endpoint in ("collector", "http://192.0.2.1:4317"):
        with pytest.raises(BadInput, match="--otlp-endpoint"):
            _ = Session(ChainMap({"otlp_endpoint": endpoint})).trace
