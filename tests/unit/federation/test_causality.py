from hypothesis import given
from hypothesis import strategies as st

from federation.events.causality import EMPTY_CONTEXT, covers, join
from federation.events.identifiers import Dot, Origin

A, B = Origin("a", "1"), Origin("b", "1")

dots = st.builds(Dot, st.builds(Origin, st.sampled_from("abc"), st.sampled_from("12")), st.integers(1, 9))
contexts = st.lists(dots, max_size=4).map(lambda ds: join([(EMPTY_CONTEXT, d) for d in ds]))


def test_context_covers_all_sequences_up_to_its_own() -> None:
    context = (Dot(A, 3),)
    assert covers(context, Dot(A, 3))
    assert covers(context, Dot(A, 1))
    assert not covers(context, Dot(A, 4))


def test_context_does_not_cover_other_origins_or_incarnations() -> None:
    context = (Dot(A, 3),)
    assert not covers(context, Dot(B, 1))
    assert not covers(context, Dot(Origin("a", "2"), 1))
    assert not covers(EMPTY_CONTEXT, Dot(A, 1))


@given(st.lists(st.tuples(contexts, dots), max_size=5))
def test_join_covers_exactly_the_union_of_its_parts(seen: list[tuple[tuple[Dot, ...], Dot]]) -> None:
    joined = join(seen)
    for origin in {dot.origin for context, own in seen for dot in (*context, own)}:
        for sequence in range(1, 12):
            dot = Dot(origin, sequence)
            expected = any(covers((*context, own), dot) or covers((own,), dot) for context, own in seen)
            assert covers(joined, dot) == expected


@given(st.lists(st.tuples(contexts, dots), max_size=5))
def test_join_is_sorted_and_lists_each_origin_once(seen: list[tuple[tuple[Dot, ...], Dot]]) -> None:
    joined = join(seen)
    assert list(joined) == sorted(joined)
    assert len({dot.origin for dot in joined}) == len(joined)
