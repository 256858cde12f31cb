"""Conditions on values that nodes share."""

from controller.readmodel.columns import CachedPredicate, Interner


def test_each_value_is_evaluated_once_including_new_values() -> None:
    asked: list[str] = []

    def is_long(value: str) -> bool:
        asked.append(value)
        return len(value) > 3

    values, predicate = Interner(""), CachedPredicate(is_long)
    values.code("north")
    assert predicate.evaluate(values).tolist() == [False, True]
    values.code("up")
    assert predicate.evaluate(values).tolist() == [False, True, False]
    assert asked == ["", "north", "up"]


def test_different_columns_are_reevaluated() -> None:
    predicate = CachedPredicate[str](lambda value: len(value) > 3)
    values, others = Interner(""), Interner("")
    values.code("north")
    others.code("up")
    for held, wanted in ((values, [False, True]), (others, [False, False]), (values, [False, True])):
        assert predicate.evaluate(held).tolist() == wanted
