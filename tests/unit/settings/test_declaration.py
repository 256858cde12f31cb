"""Settings are parsed according to their declarations. Errors include the location and the expected value."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

import pytest

from souverix.settings.declaration import COERCE_TO_STRING, above_zero, at_least, from_table, max_entries, one_of


@dataclass(frozen=True)
class Shelf:
    height_m: Annotated[float, above_zero(3)]
    colour: Annotated[str, one_of("red", "blue")] = ""


@dataclass(frozen=True)
class Room:
    name: str
    plan: Path = Path("plan.svg")
    doors: Annotated[int, at_least(1)] = 1
    area_m2: float = 10.0
    is_heated: bool = False
    shelf: Shelf | None = None
    shelves: Annotated[tuple[Shelf, ...], max_entries(2)] = ()
    labels: dict[Annotated[str, one_of("use", "floor")], str] = field(default_factory=dict)
    notes: dict[str, Annotated[str, COERCE_TO_STRING]] = field(default_factory=dict)


def test_values_have_their_declared_types() -> None:
    room = from_table(
        Room,
        {
            "name": "a",
            "plan": "a.svg",
            "area_m2": 3,
            "shelf": {"height_m": 1, "colour": "red"},
            "shelves": [{"height_m": 2.5}],
            "labels": {"use": "office"},
            "notes": {"desks": 4, "is_quiet": True, "key": "007"},
        },
    )
    assert room == Room(
        "a",
        Path("a.svg"),
        area_m2=3.0,
        shelf=Shelf(1.0, "red"),
        shelves=(Shelf(2.5),),
        labels={"use": "office"},
        notes={"desks": "4", "is_quiet": "true", "key": "007"},
    )
    assert isinstance(room.area_m2, float)


def test_default_value_is_exempt_from_validation() -> None:
    assert from_table(Shelf, {"height_m": 1.0, "colour": ""}).colour == ""


@pytest.mark.parametrize(
    ("table", "expected_text"),
    [
        ({"nam": "a"}, "unknown setting nam; valid settings: name, plan, doors"),
        ({}, "name is required"),
        ({"shelf": {}}, "shelf.height_m is required"),
        ({"name": 1}, "name is 1, but must be a string"),
        ({"plan": 1}, "plan is 1, but must be a path"),
        ({"doors": True}, "doors is True, but must be an integer"),
        ({"doors": 1.5}, "doors is 1.5, but must be an integer"),
        ({"doors": 0}, "doors is 0, but must be at least 1"),
        ({"area_m2": "a"}, "area_m2 is 'a', but must be a number"),
        ({"area_m2": -1}, "area_m2 is -1.0, but must be at least 0"),
        ({"area_m2": float("nan")}, "area_m2 is nan, but must be at least 0"),
        ({"area_m2": float("inf")}, "area_m2 is inf, but must be at least 0"),
        ({"is_heated": 1}, "is_heated is 1, but must be true or false"),
        ({"shelf": "a"}, "shelf is 'a', but must be a table"),
        ({"shelves": {}}, "shelves is {}, but must be a list"),
        ({"shelves": [{"height_m": 1}] * 3}, "but must be at most 2 entries"),
        (
            {"shelves": [{"height_m": 1}, {"height_m": 0}]},
            "shelves[1].height_m is 0.0, but must be greater than 0 and at most 3",
        ),
        ({"labels": {"size": "a"}}, "a key in labels is 'size', but must be one of use, floor"),
        ({"labels": {"use": 1}}, "labels.use is 1, but must be a string"),
        ({"notes": {"release": 2.10}}, "notes.release is 2.1, but must be a string"),
    ],
)
def test_invalid_value_is_rejected_with_its_location(table: dict[str, object], expected_text: str) -> None:
    with pytest.raises(ValueError) as exc_info:  # noqa: PT011 - its text is compared below
        from_table(Room, {"name": "a", **table} if table else {})
    assert expected_text in str(exc_info.value)


@pytest.mark.parametrize(("length", "shown"), [(78, r"'x{78}'"), (200, r"'x{79}\.\.\. \(truncated\)")])
def test_error_marks_a_truncated_value(length: int, shown: str) -> None:
    with pytest.raises(ValueError, match=f"is {shown}, but must be"):
        from_table(Room, {"name": "a", "doors": "x" * length})
