"""Tests that the write-behind store stays consistent with the log after any crash."""

import sqlite3
from pathlib import Path

from controller.fleet.node_flags import EXPIRES, HAS_BLOBS, HAS_LINK, HAS_MACHINE, IS_HOME, MAY_TRANSITION
from controller.fleet.twin.history import MAX_TRANSITIONS
from controller.readmodel.store.column_parts import ColumnChanges
from federation.events.aspects import EXISTENCE, INVENTORY, LIFECYCLE, LINK_STATE, NODE_SPEC
from federation.events.identifiers import Key
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.v1 import connectivity_pb2, lifecycle_pb2, node_pb2, observation_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.support.fakes.memory_store import state_contents
from tests.unit.controller.readmodel.store.stored_state import MemoryLog, StoredState, create_store
from tools.lab.waiting import until


async def test_changes_are_written_within_the_interval_and_evicted_down_to_the_limit(
    opened: StoredState, log: MemoryLog
) -> None:
    log.add_nodes(20)
    opened.follow()
    assert opened.cold() == 0
    await until(lambda: opened.cold() == 15, "cooling")
    assert state_contents(opened.state) == state_contents(log.controller.state)


async def test_reading_loads_a_subject_and_evicts_others(opened: StoredState, log: MemoryLog) -> None:
    log.add_nodes(20)
    opened.follow()
    await until(lambda: opened.cold() == 15, "cooling")
    for number in range(20):
        assert opened.state.winner(Key(ROOT, f"nodes/n{number}", NODE_SPEC)) is not None
    assert opened.cold() == 0
    await until(lambda: opened.cold() == 15, "cooling again")
    assert opened.state.table.get_if_hot(ROOT, "nodes/n14") is not None


async def test_write_to_a_cold_subject_survives_eviction_of_others(opened: StoredState, log: MemoryLog) -> None:
    log.add_nodes(20)
    opened.follow()
    await until(lambda: opened.cold() == 15, "cooling")

    def write_all(proposal: object) -> None:
        for number in range(20):
            proposal.write(
                ROOT, f"nodes/n{number}", NODE_SPEC, node_pb2.NodeSpec(display_name="changed"), principal="a"
            )

    log.controller.submit(write_all)
    log.hash_new()
    opened.follow()
    await until(lambda: opened.cold() == 15, "cooling again")
    assert state_contents(opened.state) == state_contents(log.controller.state)


async def test_stored_flags_summarize_each_node_for_scans(path: Path, log: MemoryLog) -> None:
    log.add_nodes(3)
    ends = lifecycle_pb2.LifecycleState()
    ends.expire_time.seconds = 1
    log.write("nodes/n0", LIFECYCLE, ends)
    large = observation_pb2.Inventory()
    large.blobs.add(digest="d")
    log.write("nodes/n1", INVENTORY, large)
    active = lifecycle_pb2.LifecycleState(phase=lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE)
    log.write("nodes/n1", LIFECYCLE, active)
    log.write("nodes/n2", EXISTENCE, records_pb2.Existence(exists=False))
    log.write("nodes/n2", LINK_STATE, connectivity_pb2.LinkState())
    await create_store(path, log)
    again = StoredState(path, log)
    await again.open()
    marks = [again.state.table.mark(ROOT, f"nodes/n{number}") for number in range(3)]
    assert marks == [IS_HOME | EXPIRES | MAY_TRANSITION, IS_HOME | HAS_BLOBS, HAS_LINK | HAS_MACHINE | MAY_TRANSITION]
    await again.store.close()


class QueuedChanges(list[ColumnChanges]):
    """A read model that hands over prepared changes, one per batch."""

    def has_unsaved_changes(self) -> bool:
        return bool(self)

    def collect_changes(self) -> ColumnChanges:
        return self.pop(0) if self else ColumnChanges()


async def test_column_parts_are_stored_without_a_commit_and_loaded_at_startup(path: Path, log: MemoryLog) -> None:
    one, queue = StoredState(path, log), QueuedChanges()
    one.store.register_columns(queue)
    await one.open()
    await until(lambda: one.store.durable_to == one.state.next_offset, "a level store")
    queue.append(ColumnChanges({"replaced": lambda: b"1"}))
    queue.append(ColumnChanges(dict.fromkeys("cba", lambda: b"2"), replaces_all=True))
    await until(lambda: not queue, "the writing of all parts")
    queue.append(ColumnChanges({"c": lambda: b"3"}, dropped=["b"]))
    await one.store.close()

    again = StoredState(path, log)
    await again.open()
    assert await again.store.read_columns(list) == [("a", b"2"), ("c", b"3")]
    await again.store.close()


async def test_link_states_are_read_separately(path: Path, log: MemoryLog) -> None:
    log.add_nodes(2)
    log.write("nodes/n1", LINK_STATE, connectivity_pb2.LinkState(reason="linked"))
    await create_store(path, log)
    again = StoredState(path, log)
    await again.open()
    found = await again.store.links(ROOT, ["nodes/n0", "nodes/n1"])
    assert not found["nodes/n0"]
    assert event_pb2.Event.FromString(found["nodes/n1"]).link_state.reason == "linked"
    await again.store.close()


async def test_transitions_survive_a_restart_up_to_their_limit(path: Path, log: MemoryLog) -> None:
    log.add_nodes(1)
    for number in range(MAX_TRANSITIONS + 10):
        log.write("nodes/n0", LINK_STATE, connectivity_pb2.LinkState(reason=f"t{number}"))
    await create_store(path, log)
    again = StoredState(path, log)
    await again.open()
    log.write("nodes/n0", LINK_STATE, connectivity_pb2.LinkState(reason="last"))
    again.follow()
    held = [w.body().reason for w in again.histories.get_transitions("nodes/n0", LINK_STATE)]
    assert held == [*(f"t{n}" for n in range(11, MAX_TRANSITIONS + 10)), "last"]
    await again.store.close()
    last = StoredState(path, log)
    await last.open()
    assert [w.body().reason for w in last.histories.get_transitions("nodes/n0", LINK_STATE)] == held
    assert last.histories.get_transitions("nodes/n0", LIFECYCLE) == []
    await last.store.close()


async def test_rows_shrink_once_a_dictionary_is_trained(path: Path, log: MemoryLog) -> None:
    log.add_nodes(600)
    await create_store(path, log)
    with sqlite3.connect(path) as connection:
        [(mean,)] = connection.execute("SELECT avg(length(aspects)) FROM subjects")
        [(dictionaries,)] = connection.execute("SELECT count(*) FROM meta WHERE name = 'dictionary'")
    connection.close()
    assert dictionaries == 1
    assert mean < 120
    again = StoredState(path, log)
    await again.open()
    assert state_contents(again.state) == state_contents(log.controller.state)
    await again.store.close()
