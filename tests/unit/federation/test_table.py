import random
from collections.abc import Sequence

import pytest

from federation.errors import CorruptStore
from federation.events.aspects import LIFECYCLE, NODE_SPEC, POLICY
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key, Origin
from federation.state.scan import StateScan
from federation.state.table import Aspects, ColdSubjects, SubjectTable
from tests.support.fakes.memory_controller import MemoryController, root_controller

ZONE = "edge-a1"
NODE = "nodes/n1"
SPEC = Key(ZONE, NODE, NODE_SPEC)


def write(number: int, aspect: Aspect = NODE_SPEC) -> Write:
    origin = Origin("edge-a1-control", "1")
    return Write(origin, number, number, NODE, aspect, (), (1,), "", "user:a", False, (), b"")


class CountingStore(ColdSubjects):
    """A store in memory that counts its reads."""

    def __init__(self) -> None:
        self.held: dict[tuple[str, str], Aspects] = {}
        self.loads = 0
        self.glances = 0

    def load(self, domain: str, subject: str) -> Aspects:
        self.loads += 1
        return dict(self.held[domain, subject])

    def peek(self, domain: str, subjects: Sequence[str]) -> dict[str, Aspects]:
        self.glances += 1
        return {subject: dict(self.held[domain, subject]) for subject in subjects}


@pytest.fixture
def shelf() -> CountingStore:
    return CountingStore()


@pytest.fixture
def table(shelf: CountingStore) -> SubjectTable:
    table = SubjectTable()
    table.attach(shelf)
    return table


def put(table: SubjectTable, *writes: Write) -> None:
    for write in writes:
        table.mutable_aspects(ZONE, write.subject)[write.aspect] = (write,)


def store(table: SubjectTable, shelf: CountingStore) -> None:
    shelf.held[ZONE, NODE] = dict(table.peek(ZONE, NODE))


def test_key_that_was_never_written_has_no_siblings(table: SubjectTable) -> None:
    assert table.siblings(SPEC) == ()
    put(table, write(1, LIFECYCLE))
    assert table.siblings(SPEC) == ()
    assert table.peek(ZONE, "nodes/n2") == {}


def test_evicted_subject_is_loaded_once_and_becomes_hot(table: SubjectTable, shelf: CountingStore) -> None:
    put(table, write(1), write(2, LIFECYCLE))
    store(table, shelf)
    assert table.mark(ZONE, NODE) is None
    assert table.evict(ZONE, NODE, mark=5)
    assert table.get_if_hot(ZONE, NODE) is None
    assert table.mark(ZONE, NODE) == 5

    assert table.siblings(SPEC) == (write(1),)
    assert table.siblings(Key(*SPEC[:2], LIFECYCLE)) == (write(2, LIFECYCLE),)
    assert shelf.loads == 1


def test_write_to_a_cold_subject_merges_with_stored_values(table: SubjectTable, shelf: CountingStore) -> None:
    put(table, write(1))
    store(table, shelf)
    table.evict(ZONE, NODE)
    assert table.mutable_aspects(ZONE, NODE) == {"node_spec": (write(1),)}
    assert list(table.subjects[ZONE, "nodes"]) == [NODE]


def test_peeks_and_scans_do_not_load_a_cold_subject(table: SubjectTable, shelf: CountingStore) -> None:
    put(table, write(1))
    store(table, shelf)
    table.evict(ZONE, NODE)
    assert dict(table.items()) == {SPEC: (write(1),)}
    assert table.get_if_hot(ZONE, NODE) is None
    assert shelf.loads == 0


def test_subject_with_a_conflict_stays_hot(table: SubjectTable, shelf: CountingStore) -> None:
    table.mutable_aspects(ZONE, NODE)[NODE_SPEC] = (write(1), write(2))
    store(table, shelf)
    assert not table.evict(ZONE, NODE)
    assert table.siblings(SPEC) == (write(1), write(2))
    assert shelf.loads == 0


def test_unknown_subject_cannot_be_evicted(table: SubjectTable) -> None:
    assert not table.evict(ZONE, NODE)
    put(table, write(1))
    assert not table.evict("region-a", NODE)


def test_evicted_subject_is_reported_as_lost_without_a_store() -> None:
    table = SubjectTable()
    table.put_stored([(ZONE, NODE, 0)])
    with pytest.raises(CorruptStore, match="nodes/n1 in domain edge-a1 was evicted"):
        table.siblings(SPEC)


def test_subjects_added_as_cold_are_indexed_like_written_ones(table: SubjectTable, shelf: CountingStore) -> None:
    table.put_stored([(ZONE, NODE, 0)])
    table.put_stored([(ZONE, NODE, 0)])
    table.put_stored([("region-a", NODE, 0)])
    table.put_stored([("region-a", "policies/p1", 0)])
    shelf.held[ZONE, NODE] = {NODE_SPEC: (write(3),)}
    assert table.subjects == {
        (ZONE, "nodes"): [NODE],
        ("region-a", "nodes"): [NODE],
        ("region-a", "policies"): ["policies/p1"],
    }
    assert table.domains_of_subject[NODE] == (ZONE, "region-a")
    assert table.siblings(SPEC) == (write(3),)


def test_subjects_of_equal_domains_share_their_tuple(table: SubjectTable) -> None:
    for number in range(3):
        for domain in ("region-a", ZONE):
            table.put_stored([(domain, f"nodes/n{number}", 0)])
    assert len({id(domains) for domains in table.domains_of_subject.values()}) == 1


def test_scan_reads_cold_subjects_once_and_hot_subjects_from_memory() -> None:
    root: MemoryController = root_controller()
    root.write_policy("global", "v1")
    root.write_policy("global", "v2", subject="policies/p2")
    key = Key("global", "policies/p1", POLICY)
    shelf = CountingStore()
    root.state.table.attach(shelf)
    shelf.held["global", "policies/p1"] = dict(root.state.table.peek("global", "policies/p1"))
    assert root.state.table.evict("global", "policies/p1")

    scan = StateScan(root.state)
    for _ in range(2):
        winner = scan.winner(key)
        assert winner is not None
        assert winner.body().version == "v1"
    assert scan.siblings(key) == (winner,)
    assert scan.winner(Key(*key[:2], NODE_SPEC)) is None
    hot = scan.winner(key._replace(subject="policies/p2"))
    assert hot is not None
    assert hot.body().version == "v2"
    assert (shelf.loads, shelf.glances) == (0, 1)
    ahead = StateScan(root.state, ["policies/p1", "policies/p2", "policies/unknown"])
    assert ahead.winner(key) == scan.winner(key)
    assert (shelf.loads, shelf.glances) == (0, 2)


@pytest.mark.parametrize("seed", range(5))
def test_page_of_stored_subjects_is_indexed_like_individual_writes(seed: int) -> None:
    choose = random.Random(seed).choice
    keys = [(choose("abc"), f"{choose(['nodes', 'enrollments'])}/{choose(range(30))}") for _ in range(100)]
    written, restored = SubjectTable(), SubjectTable()
    for mark, key in enumerate(keys):
        if written.mark(*key) is None:
            written.mutable_aspects(*key)
            written.evict(*key, mark)

    restored.put_stored((*key, mark) for mark, key in enumerate(keys))

    assert [restored.mark(*key) for key in keys] == [written.mark(*key) for key in keys]
    assert restored.subjects == written.subjects
    assert restored.domains_of_kind == written.domains_of_kind
    assert restored.domains_of_subject == written.domains_of_subject
    assert restored.shared_nodes == written.shared_nodes
