"""Tests evaluation and validation of limits on reported values."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from controller.fleet.twin.value_limits import FOREVER_MS, NEVER_MS, format_limit, limit_deadline_ms
from federation.errors import InvalidWrite
from federation.limits.policies import MAX_VALUE_LIMITS, check_value_limits
from souverix.v1 import policy_pb2

DAY = timedelta(days=1)


def limit(**fields: Any) -> policy_pb2.ValueLimit:
    return policy_pb2.ValueLimit(**{"value": "gateway.peers", **fields})


@pytest.mark.parametrize(
    ("fields", "words", "within", "outside"),
    [
        ({"min": 1}, "at least 1", ["1", "2.5", " 7 "], ["0", "-3", "many", "", "nan", None]),
        ({"max": 0}, "at most 0", ["0", "-1"], ["1", "inf"]),
        ({"min": 1, "max": 2}, "at least 1 and at most 2", ["1", "2"], ["0", "3"]),
        ({"allowed": ["on", "auto"]}, "on or auto", ["on", "auto"], ["off", "On", "", None]),
    ],
)
def test_numeric_and_string_limits(
    fields: dict[str, Any], words: str, within: list[str], outside: list[str | None]
) -> None:
    assert format_limit(limit(**fields)) == words
    assert {limit_deadline_ms(limit(**fields), value) for value in within} == {FOREVER_MS}
    assert {limit_deadline_ms(limit(**fields), value) for value in outside} == {NEVER_MS}


def test_date_is_within_its_limit_until_a_deadline() -> None:
    def ms(*date: int) -> int:
        return int(datetime(*date, tzinfo=UTC).timestamp() * 1000)

    ahead, recent = limit(min_time_left=10 * DAY), limit(max_age=DAY / 2)
    assert (format_limit(ahead), format_limit(recent)) == ("at least 10d in the future", "at most 12h old")
    assert limit_deadline_ms(ahead, "2027-03-11") == ms(2027, 3, 1)
    assert limit_deadline_ms(ahead, "2027-03-11T02:00:00+02:00") == ms(2027, 3, 1)
    assert limit_deadline_ms(recent, "2027-03-01 00:00:00Z") == ms(2027, 3, 1, 12)
    for value in ("tomorrow", "", "17", None):
        assert limit_deadline_ms(ahead, value) == NEVER_MS


@pytest.mark.parametrize(
    ("fields", "expected_text"),
    [
        ({"value": ""}, "has an invalid value name"),
        ({"value": "peers", "min": 1}, "has an invalid value name"),
        ({}, "must be exactly one of these kinds"),
        ({"min": 1, "allowed": ["on"]}, "must be exactly one of these kinds"),
        ({"min": 2, "max": 1}, "has min greater than max"),
        ({"max": float("nan")}, "is not a number"),
        ({"max_age": -DAY}, "has a negative duration"),
    ],
)
def test_invalid_limits_are_rejected(fields: dict[str, Any], expected_text: str) -> None:
    with pytest.raises(InvalidWrite, match=expected_text) as exc_info:
        check_value_limits([limit(value="a.b", max=1), limit(**fields)])
    assert exc_info.value.metadata["field"] == "spec.value_limits[1]"


def test_duplicate_or_too_many_limits_are_rejected() -> None:
    with pytest.raises(InvalidWrite, match="is set twice"):
        check_value_limits([limit(min=1), limit(max=2)])
    many = [limit(value=f"gateway.v{number}", min=1) for number in range(MAX_VALUE_LIMITS + 1)]
    check_value_limits(many[1:])
    with pytest.raises(InvalidWrite, match="more than 64"):
        check_value_limits(many)
