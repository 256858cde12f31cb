"""How the values of a conflict are compared."""

from typing import Any

from souverix.console.pages.audit import format_value
from souverix.console.pages.conflicts import ConflictRow, compare
from souverix.v1 import conflict_pb2


def rows(*values: Any, aspect: str = "policy") -> list[ConflictRow]:
    return compare(conflict_pb2.Conflict(aspect=aspect, values=[{"value": v} for v in values]))


def test_fields_that_differ_in_any_value_come_first() -> None:
    assert rows({"a": 0, "b": {"c": 1}}, {"a": 0, "b": {"c": 1}}, {"a": 0}) == [
        ConflictRow("b.c", ("1", "1", None), differs=True),
        ConflictRow("a", ("0", "0", "0"), differs=False),
    ]


def test_values_that_differ_do_not_look_alike() -> None:
    (row,) = rows({"tags": ["a, b"]}, {"tags": ["a", "b"]})
    assert row.texts == ('["a, b"]', '["a", "b"]')


def test_deletion_is_labeled() -> None:
    assert rows({}, {"exists": True}, aspect="existence")[0].texts == ("no", "yes")


def test_enum_values_are_humanized_but_user_values_are_not() -> None:
    assert format_value("lifecycle.phase", "QUARANTINED") == "quarantined"
    assert format_value("policy.configuration.mode", "QUARANTINED") == "QUARANTINED"
