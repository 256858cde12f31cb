from federation.events.aspects import POLICY
from federation.events.codec import Write
from federation.events.identifiers import Dot, Key, Origin
from federation.events.merge import Precedence, Weight, compute_conflict_id
from federation.state.conflicts import (
    MAX_RECORDED_VALUES_BYTES,
    ConflictLedger,
    UnrecordedConflict,
    build_conflict_record,
)
from souverix.internal.v1.event_pb2 import Event
from souverix.v1.policy_pb2 import PolicySpec

KEY = Key("edge-a1", "policies/p1", POLICY)
ORIGINS = {name: Origin(name, "1") for name in "abcr"}


def write(name: str, *, resolves: str = "", hlc: int = 0, value: str = "") -> Write:
    dots = tuple(Dot(ORIGINS[n], 1) for n in resolves)
    raw = Event(policy=PolicySpec(display_name=value or name)).SerializeToString()
    return Write(ORIGINS[name], 1, hlc, KEY.subject, KEY.aspect, dots, (), "", "", False, dots, raw)


A, B, C = write("a"), write("b"), write("c")


def rank(_: Key, write: Write) -> Precedence:
    return Precedence((), Weight.MASTER_OF_RECORD, write.hlc)


def never_here(_: Key, __: Dot) -> bool:
    return False


def id_of(*writes: Write) -> str:
    return compute_conflict_id(KEY, tuple(w.dot for w in writes))


def due_ids(ledger: ConflictLedger) -> set[str]:
    return {due.conflict_id for due in ledger.ready_to_record()}


def test_concurrent_values_are_queued_for_recording() -> None:
    ledger = ConflictLedger()
    ledger.record_concurrent(KEY, (B, A), rank)
    [due] = ledger.ready_to_record()
    assert (due.key, due.conflict_id, due.dots) == (KEY, id_of(A, B), (A.dot, B.dot))
    assert due.siblings == {A.dot: A, B.dot: B}
    assert ledger.open_keys == {KEY: id_of(A, B)}


def test_resolved_conflict_is_closed_but_still_queued_for_recording() -> None:
    ledger = ConflictLedger()
    ledger.record_concurrent(KEY, (A, B), rank)
    ledger.record_concurrent(KEY, (), rank)
    assert ledger.open_keys == {}
    assert due_ids(ledger) == {id_of(A, B)}


def test_recorded_conflict_is_not_queued_again() -> None:
    ledger = ConflictLedger()
    ledger.record_concurrent(KEY, (A, B), rank)
    ledger.add_record(id_of(A, B), KEY, C, (A.dot, B.dot))
    ledger.record_concurrent(KEY, (A, B), rank)
    assert ledger.unrecorded == {}
    assert ledger.recorded == {id_of(A, B): (KEY, C)}


def test_conflict_is_not_queued_if_its_record_arrived_first() -> None:
    ledger = ConflictLedger()
    ledger.add_record(id_of(A, B), KEY, C, (A.dot, B.dot))
    ledger.record_concurrent(KEY, (A, B), rank)
    ledger.record_resolution(KEY, write("r", resolves="ab"), (), never_here)
    assert ledger.unrecorded == {}


def test_record_covers_all_pairs_of_its_siblings() -> None:
    ledger = ConflictLedger()
    ledger.record_concurrent(KEY, (A, B), rank)
    ledger.record_concurrent(KEY, (A, B, C), rank)
    ledger.add_record(id_of(A, B, C), KEY, write("r"), (A.dot, B.dot, C.dot))
    assert ledger.unrecorded == {}


def test_covered_conflict_needs_its_own_record_only_while_it_is_open() -> None:
    ledger = ConflictLedger()
    ledger.add_record(id_of(A, B, C), KEY, write("r"), (A.dot, B.dot, C.dot))
    ledger.record_concurrent(KEY, (A, C), rank)
    assert due_ids(ledger) == {id_of(A, C)}
    ledger.record_concurrent(KEY, (A, B, C), rank)
    assert ledger.unrecorded == {}


def test_record_does_not_cover_an_unlisted_sibling() -> None:
    ledger = ConflictLedger()
    ledger.add_record(id_of(A, B), KEY, write("r"), (A.dot, B.dot))
    ledger.record_concurrent(KEY, (A, B, C), rank)
    assert due_ids(ledger) == {id_of(A, B, C)}


def test_record_covers_only_its_key() -> None:
    ledger = ConflictLedger()
    other = KEY._replace(subject="policies/p2")
    ledger.add_record("x", other, write("r"), (A.dot, B.dot))
    ledger.record_concurrent(KEY, (A, B), rank)
    assert due_ids(ledger) == {id_of(A, B)}


def test_resolution_of_an_unseen_conflict_waits_for_its_values() -> None:
    ledger = ConflictLedger()
    ledger.record_resolution(KEY, write("r", resolves="ab"), (A,), never_here)
    assert ledger.ready_to_record() == []
    ledger.record_superseded(KEY, B)
    [due] = ledger.ready_to_record()
    assert due.siblings == {A.dot: A, B.dot: B}


def test_several_conflicts_may_wait_for_one_value() -> None:
    ledger = ConflictLedger()
    ledger.record_resolution(KEY, write("r", resolves="ab"), (B,), never_here)
    ledger.record_resolution(KEY, write("r", resolves="abc"), (B, C), never_here)
    ledger.record_superseded(KEY, A)
    assert due_ids(ledger) == {id_of(A, B), id_of(A, B, C)}


def test_previously_superseded_value_is_not_awaited() -> None:
    ledger = ConflictLedger()
    ledger.record_resolution(KEY, write("r", resolves="ab"), (B,), lambda _, dot: dot == A.dot)
    [due] = ledger.ready_to_record()
    assert due.unavailable == {A.dot}
    record = build_conflict_record(due, rank, resolved=True)
    assert [(s.controller, s.winner) for s in record.siblings] == [("b", True), ("a", False)]


def test_record_ends_the_wait_for_values() -> None:
    ledger = ConflictLedger()
    ledger.record_resolution(KEY, write("r", resolves="ab"), (), never_here)
    ledger.add_record(id_of(A, B), KEY, C, (A.dot, B.dot))
    ledger.record_superseded(KEY, A)
    ledger.record_superseded(KEY, B)
    assert ledger.unrecorded == {}


def test_record_lists_siblings_winner_first_with_effective_timestamps() -> None:
    late, early = write("a", hlc=9, value="late"), write("b", hlc=1, value="early")
    due = UnrecordedConflict(KEY, "id", (late.dot, early.dot), {w.dot: w for w in (early, late)})
    record = build_conflict_record(due, rank, resolved=False)
    assert (record.domain, record.subject, record.aspect) == KEY
    assert [(s.controller, s.effective_hlc, s.event) for s in record.siblings] == [
        ("a", 9, late.raw),
        ("b", 1, early.raw),
    ]
    assert not record.resolved_when_recorded


def test_oversized_record_omits_the_winning_value_first() -> None:
    large = "x" * (MAX_RECORDED_VALUES_BYTES // 2)
    winner, loser = write("a", hlc=9, value=large), write("b", hlc=1, value=large)
    due = UnrecordedConflict(KEY, "id", (winner.dot, loser.dot), {w.dot: w for w in (winner, loser)})
    record = build_conflict_record(due, rank, resolved=False)
    assert [len(s.event) for s in record.siblings] == [0, len(loser.raw)]
