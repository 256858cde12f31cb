"""The topology has a place for each domain, and leaves out whole levels only."""

from __future__ import annotations

from collections.abc import Iterator

from souverix.console.pages.topology import MAX_DOMAINS, arrange
from souverix.v1.domain_pb2 import Domain


def tree(*widths: int, path: tuple[str, ...] = ("top",)) -> Iterator[Domain]:
    """A domain with so many children on each level below it."""
    yield Domain(id=path[-1], path=path, parent=path[-2] if len(path) > 1 else "")
    for number in range(widths[0] if widths else 0):
        yield from tree(*widths[1:], path=(*path, f"{path[-1]}-{number}"))


def test_a_parent_is_in_the_middle_of_its_children() -> None:
    places = {place.domain.id: (place.column, place.row) for place in arrange(tree(2, 3))}
    assert len(places) == 9
    expected = {"top": (0, 2.5), "top-1": (1, 4), "top-1-0": (2, 3), "top-1-2": (2, 5)}
    assert expected.items() <= places.items()


def test_levels_that_do_not_fit_are_counted() -> None:
    places = arrange(tree(3, MAX_DOMAINS, 1))
    assert [place.domain.id for place in places] == ["top", "top-0", "top-1", "top-2"]
    assert [place.hidden_count for place in places] == [0, *3 * [2 * MAX_DOMAINS]]


def test_what_is_below_a_closed_domain_is_counted() -> None:
    places = {place.domain.id: place for place in arrange(tree(2, 3), closed={"top-0"})}
    assert places.keys() == {"top", "top-0", "top-1", "top-1-0", "top-1-1", "top-1-2"}
    assert (places["top-0"].hidden_count, places["top-0"].children_count) == (3, 3)


def test_a_domain_within_the_tree_can_be_the_root() -> None:
    places = arrange(tree(2, path=("top", "region")))
    assert [(place.column, place.row) for place in places] == [(0, 0.5), (1, 0), (1, 1)]
