"""W3C trace contexts."""

import pytest

from souverix.telemetry.context import extract_trace_context, new_trace, parse

HEADER = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def test_valid_header_is_preserved() -> None:
    assert parse(HEADER) == HEADER
    assert parse(HEADER[:-2] + "00") == HEADER[:-2] + "00"


def test_known_fields_of_a_future_version_are_parsed() -> None:
    assert parse("cc" + HEADER[2:] + "-what-comes") == HEADER


@pytest.mark.parametrize(
    "text",
    [
        "",
        "nonsense",
        HEADER.upper(),
        HEADER + "-more",
        HEADER + "\n",
        "ff" + HEADER[2:],
        f"00-{'0' * 32}-00f067aa0ba902b7-01",
        f"00-4bf92f3577b34da6a3ce929d0e0e4736-{'0' * 16}-01",
        HEADER[:-1],
    ],
)
def test_an_invalid_header_is_ignored(text: str) -> None:
    assert parse(text) == ""


def test_new_trace_is_sampled_and_unique() -> None:
    first, second = new_trace(), new_trace()
    assert first != second
    assert parse(first) == first
    assert first.endswith("-01")


def test_context_is_extracted_from_request_metadata() -> None:
    assert extract_trace_context([("a", "b"), ("traceparent", HEADER)]) == HEADER
    assert extract_trace_context([("a", "b"), ("traceparent", b"\xff")]) == ""
    assert extract_trace_context(None) == ""
