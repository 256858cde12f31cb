import functools
import random
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp
from hypothesis import given
from hypothesis import strategies as st

from federation.events.aspects import ACTUAL_STATE, EXISTENCE, POLICY
from federation.events.causality import CausalContext, covers
from federation.events.codec import Term, Write
from federation.events.identifiers import Aspect, Dot, Key, Origin
from federation.events.merge import (
    Precedence,
    Siblings,
    compute_conflict_id,
    compute_etag,
    context_after,
    merge,
    pick_winner,
    write_weight,
)
from federation.fields.values import conflicting_writes
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.v1 import policy_pb2

KEY = Key("edge-a1", "policies/p1", POLICY)
OWN_KEY = Key("edge-a1", "nodes/n1", ACTUAL_STATE)
A, B, C = (Origin(name, "1") for name in "abc")


def write(
    origin: Origin,
    sequence: int,
    context: CausalContext = (),
    *,
    hlc: int = 0,
    term: Term = (),
    request: tuple[str, str] = ("", ""),
    unconfirmed: bool = False,
    value: Any = None,
) -> Write:
    """Returns a write, by default with a unique value."""
    principal, request_id = request
    aspect: Aspect = EXISTENCE if isinstance(value, records_pb2.Existence) else KEY.aspect
    event = event_pb2.Event()
    getattr(event, aspect).CopyFrom(value or policy_pb2.PolicySpec(version=f"{origin.controller}{sequence}"))
    return Write(
        origin,
        sequence,
        hlc,
        KEY.subject,
        aspect,
        context,
        term,
        request_id,
        principal,
        unconfirmed,
        (),
        event.SerializeToString(),
    )


def rank(_: Key, write: Write) -> Precedence:
    return Precedence(write.term, write_weight(unconfirmed=write.unconfirmed, last_write_wins=False), write.hlc)


def merge_all(writes: list[Write]) -> Siblings:
    no_writes: Siblings = ()
    return functools.reduce(merge, writes, no_writes)


@st.composite
def histories(draw: st.DrawFn) -> list[Write]:
    """Generates realistic writes: each controller cites what it has received, and numbers its own without gaps."""
    rng = random.Random(draw(st.integers(0, 2**32)))
    origins = [A, B, C, Origin("a", "2")]
    here: dict[Origin, list[Write]] = {origin: [] for origin in origins}
    made: list[Write] = []
    for _ in range(draw(st.integers(1, 14))):
        origin = rng.choice(origins)
        if made and rng.random() < 0.5:
            source = rng.choice(origins)
            here[origin].extend(w for w in here[source] if w not in here[origin])
        seen = merge_all(here[origin])
        sequence = 1 + sum(w.origin == origin for w in made)
        fresh = write(
            origin,
            sequence,
            context_after(seen),
            hlc=rng.randrange(4),
            term=(1, rng.randrange(3)),
            unconfirmed=rng.random() < 0.4,
        )
        here[origin].append(fresh)
        made.append(fresh)
    return made


@given(histories(), st.randoms(use_true_random=False))
def test_siblings_are_independent_of_write_order_and_duplicates(history: list[Write], chance: random.Random) -> None:
    shuffled = history + chance.choices(history, k=5)
    chance.shuffle(shuffled)
    assert set(merge_all(shuffled)) == set(merge_all(history))


@given(histories(), st.integers(0, 14))
def test_merge_is_associative(history: list[Write], at: int) -> None:
    left, right = merge_all(history[:at]), merge_all(history[at:])
    assert set(merge_all([*left, *right])) == set(merge_all(history))


@given(histories())
def test_siblings_are_exactly_the_writes_that_no_other_write_observed(history: list[Write]) -> None:
    maximal = {w for w in history if not any(covers(o.context, w.dot) for o in history)}
    assert set(merge_all(history)) == maximal


@given(histories())
def test_merge_is_idempotent(history: list[Write]) -> None:
    held = merge_all(history)
    for again in history:
        assert merge(held, again) is held


@given(histories(), st.randoms(use_true_random=False))
def test_winner_and_etag_do_not_depend_on_order(history: list[Write], chance: random.Random) -> None:
    shuffled = list(history)
    chance.shuffle(shuffled)
    one, other = merge_all(history), merge_all(shuffled)
    first, second = pick_winner(KEY, one, rank), pick_winner(KEY, other, rank)
    assert first == second
    assert compute_etag(one, first) == compute_etag(other, second)


def test_causally_later_write_supersedes_regardless_of_clocks() -> None:
    first = write(A, 1, hlc=900, term=(9,))
    second = write(B, 1, (Dot(A, 1),), hlc=1, term=(1,))
    assert merge_all([first, second]) == (second,)
    assert merge_all([second, first]) == (second,)


def test_write_merges_without_waiting_for_its_causal_predecessors() -> None:
    late = write(B, 4, (Dot(A, 3), Dot(B, 2)))
    assert merge((), late) == (late,)


def test_winner_is_chosen_by_term_master_time_origin_and_sequence() -> None:
    old_term = write(A, 1, hlc=99, term=(1, 1))
    early = write(A, 2, hlc=5, term=(1, 2))
    late = write(B, 1, hlc=6, term=(1, 2))
    later_origin = write(C, 1, hlc=6, term=(1, 2))
    assert pick_winner(KEY, (old_term, early), rank) is early
    assert pick_winner(KEY, (late, early), rank) is late
    assert pick_winner(KEY, (later_origin, late), rank) is later_origin
    in_its_place = write(C, 2, hlc=99, term=(1, 2), unconfirmed=True)
    assert pick_winner(KEY, (early, in_its_place), rank) is early
    assert pick_winner(KEY, (old_term, in_its_place), rank) is in_its_place


def test_conflicting_siblings_are_listed_winner_first() -> None:
    loser, winner = write(A, 1, hlc=1), write(B, 1, hlc=2)
    assert conflicting_writes(KEY, (loser, winner), rank) == (winner, loser)
    assert conflicting_writes(KEY, (winner,), rank) == ()


def test_equal_values_conflict_only_when_a_different_value_is_added() -> None:
    same = policy_pb2.PolicySpec(version="v1")
    one, other = write(A, 1, value=same), write(B, 1, value=same, hlc=1)
    assert conflicting_writes(KEY, (one, other), rank) == ()
    third = write(C, 1, hlc=2)
    assert conflicting_writes(KEY, (one, other, third), rank) == (third, other, one)


def test_concurrent_creates_do_not_conflict_but_create_and_delete_do() -> None:
    key = Key(*KEY[:2], EXISTENCE)
    times = (Timestamp(seconds=1), Timestamp(seconds=2))
    one, other = (
        write(origin, 1, value=records_pb2.Existence(exists=True, time=time))
        for origin, time in zip((A, B), times, strict=True)
    )
    assert conflicting_writes(key, (one, other), rank) == ()
    deleted = write(C, 1, value=records_pb2.Existence(exists=False, time=times[0]))
    assert len(conflicting_writes(key, (one, deleted), rank)) == 2


def test_aspect_with_one_writer_is_never_in_conflict() -> None:
    assert conflicting_writes(OWN_KEY, (write(A, 1), write(B, 1)), rank) == ()


def test_request_executed_twice_is_not_a_conflict() -> None:
    request = ("user:alice", "r1")
    twice = (write(A, 1, request=request, hlc=1), write(B, 1, request=request, hlc=2))
    assert conflicting_writes(KEY, twice, rank) == ()


def test_one_request_executed_twice_counts_once_against_another_write() -> None:
    request = ("user:alice", "r1")
    older, newer = write(A, 1, request=request, hlc=1), write(B, 1, request=request, hlc=2)
    other = write(C, 1, hlc=3)
    assert conflicting_writes(KEY, (older, newer, other), rank) == (other, newer)


def test_same_request_id_of_two_principals_is_a_conflict() -> None:
    one = write(A, 1, request=("user:alice", "r1"))
    other = write(B, 1, request=("user:bob", "r1"))
    assert len(conflicting_writes(KEY, (one, other), rank)) == 2


def test_two_requests_under_one_id_are_a_conflict() -> None:
    one = write(A, 1, request=("user:alice", "r1"))._replace(request_digest=b"delete..")
    other = write(B, 1, request=("user:alice", "r1"))._replace(request_digest=b"update..")
    assert len(conflicting_writes(KEY, (one, other), rank)) == 2


def test_etag_changes_with_the_siblings_and_with_the_winner() -> None:
    one, other = write(A, 1), write(B, 1)
    etags = {compute_etag((one,), one), compute_etag((one, other), one), compute_etag((one, other), other)}
    assert len(etags) == 3


def test_conflict_id_is_derived_from_its_key_and_dots() -> None:
    dots = (Dot(A, 1), Dot(B, 1))
    named = compute_conflict_id(KEY, dots)
    assert named == compute_conflict_id(KEY, tuple(reversed(dots)))
    assert named != compute_conflict_id(KEY, (Dot(A, 1), Dot(B, 2)))
    assert named != compute_conflict_id(KEY._replace(subject="policies/p2"), dots)
