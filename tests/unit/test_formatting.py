"""Shared parsing and formatting of durations, sizes and enums."""

import pytest

from souverix.formatting import enum_name, format_exact_duration, format_size, parse_duration_ms, parse_size_bytes
from souverix.v1.connectivity_pb2 import CONNECTIVITY_MODE_EDGE_CACHED, ConnectivityMode


@pytest.mark.parametrize(("seconds", "text"), [(0, "0s"), (0.5, "0.5s"), (100, "100s"), (5400, "90m"), (86_400, "1d")])
def test_a_configured_duration_is_not_rounded(seconds: float, text: str) -> None:
    assert format_exact_duration(seconds) == text


@pytest.mark.parametrize(
    ("text", "size"), [("512", 512), ("100MB", 10**8), (" 4gib", 2**32), ("MB", None), ("1.5MB", None), ("1TB", None)]
)
def test_sizes_are_parsed(text: str, size: int | None) -> None:
    assert parse_size_bytes(text) == size


def test_sizes_are_written_in_binary_units() -> None:
    assert [format_size(size) for size in (0, 1023, 1536, 2**30)] == ["0 B", "1023 B", "1.5 KiB", "1.0 GiB"]


def test_enum_value_is_formatted_without_its_prefix() -> None:
    numbers = (CONNECTIVITY_MODE_EDGE_CACHED, 0, 99)
    assert [enum_name(ConnectivityMode.DESCRIPTOR, number) for number in numbers] == ["EDGE_CACHED", "", "99"]


def test_decimal_seconds_are_exact_milliseconds() -> None:
    assert parse_duration_ms("1.001s") == 1001
    assert parse_duration_ms("4169.734s") == 4_169_734
