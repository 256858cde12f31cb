"""Commands that exist only in the store must read as if they were in memory, and must never seem to be missing."""

import asyncio
import sqlite3
import tempfile
from contextlib import closing, suppress
from functools import partial
from itertools import product
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from controller.fleet.commands.messages import FINISHED, build_command_view
from controller.readmodel.store.command_rows import StoredCommandRows
from controller.readmodel.store.connections import StoreFileCorrupt
from federation.events.aspects import COMMAND, DELIVERY
from federation.events.identifiers import Aspect
from federation.state.commands import Gap, RowKey, format_row_key
from federation.state.state import FederationState
from federation.writes.placement import MOVED_ASPECTS
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.v1 import command_pb2
from tests.support.clock import virtual_clock
from tests.support.examples import examples
from tests.support.fakes.memory_controller import ROOT
from tests.support.fakes.memory_store import state_contents
from tests.unit.controller.readmodel.store.stored_state import MemoryLog, StoredState, create_store
from tools.lab.waiting import until

COMMANDS = ["commands/a", "commands/a-1", "commands/b", "commands/c"]
DELIVERIES = list(map("/".join, product(COMMANDS, ("n1", "n2"))))
SUBJECTS = COMMANDS + DELIVERIES


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("federation.state.commands.MAX_CACHED_BYTES", 1500)
    monkeypatch.setattr("controller.readmodel.store.command_rows.SCAN_PAGE_ROWS", 2)


def write(log: MemoryLog, *subjects: str) -> None:
    for subject in subjects:
        _, command_id, *node = subject.split("/")
        if node:
            log.write(subject, DELIVERY, command_pb2.Delivery(command_id=command_id, node=node[0]))
        else:
            log.write(subject, COMMAND, records_pb2.CommandRecord(command_id=command_id))


async def run_history(path: Path, steps: list[tuple[list[str], str]]) -> None:
    log, written = MemoryLog(), set[str]()
    replica, replayed = StoredState(path, log), log.controller.state
    await replica.open()
    try:
        for subjects, action in steps:
            write(log, *subjects)
            written.update(subjects)
            replica.follow()
            if action == "save":
                await wait_until_saved(replica)
            elif action == "restart":
                await replica.store.close()
                replica = StoredState(path, log)
                assert await replica.open() == replayed.next_offset
            table = replica.state.table
            for subject in (*subjects, *SUBJECTS):
                assert table.peek(ROOT, subject) == replayed.table.peek(ROOT, subject)
            assert sorted(table.commands.iter_subjects(ROOT)) == sorted(written)
            issued = sorted(
                (-record.hlc, record.body().command_id)
                for subject in COMMANDS
                for record in replayed.table.peek(ROOT, subject).get(COMMAND, ())
            )
            positions = list(table.commands.iter_newest(bool))
            assert [position.partition("/")[2] for position in positions] == [name for _, name in issued]
            for count, position in enumerate(positions, 1):
                assert list(table.commands.iter_newest(bool, position)) == positions[count:]
            assert state_contents(replica.state) == state_contents(replayed)
        await replica.store.scrub()
    finally:
        await replica.store.close()


async def wait_until_saved(replica: StoredState) -> None:
    await until(lambda: replica.store.durable_to == replica.state.next_offset, "the checkpoint")


@examples(percent=30)
@given(
    st.lists(
        st.tuples(st.lists(st.sampled_from(SUBJECTS), max_size=6), st.sampled_from(["save", "restart", "read"])),
        min_size=4,
        max_size=8,
    )
)
def test_stored_commands_match_a_replay(steps: list[tuple[list[str], str]]) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        asyncio.Runner() as runner,
        virtual_clock(runner.get_loop()) as clock,
    ):
        clock.run(run_history(Path(directory) / "store.sqlite", steps))


async def test_write_during_a_checkpoint_does_not_change_that_checkpoint(log: MemoryLog) -> None:
    commands = log.controller.state.table.commands
    write(log, "commands/a")
    first = dict(commands.get_aspects(ROOT, "commands/a"))
    saving = commands.take_unsaved()
    assert commands.get_aspects(ROOT, "commands/a") == first
    assert commands.find_domains("commands/a") == (ROOT,)

    write(log, "commands/a")
    commands.mark_saved()

    assert saving.values[f"commands {ROOT}"]["commands/a"] == first
    assert commands.get_aspects(ROOT, "commands/a") != first


async def test_deliveries_of_a_new_command_need_one_read(
    opened: StoredState, log: MemoryLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(log, *SUBJECTS)
    opened.follow()
    await wait_until_saved(opened)
    load, reads = StoredCommandRows.load, list[RowKey]()

    def count_read(rows: StoredCommandRows, key: RowKey) -> bytes | Gap:
        reads.append(key)
        return load(rows, key)

    monkeypatch.setattr(StoredCommandRows, "load", count_read)
    write(log, *(f"commands/b2/n{number}" for number in range(20)))
    opened.follow()

    assert len(reads) == 1


async def test_a_command_reads_each_of_its_groups_once(
    opened: StoredState, log: MemoryLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(log, *SUBJECTS)
    opened.follow()
    await wait_until_saved(opened)
    reads = Mock(wraps=opened.store)
    monkeypatch.setattr(opened.state.table.commands, "_store", reads)

    for subject in ("commands/b2/n1", "commands/b2", "commands/b2/n2"):
        write(log, subject)
        opened.follow()
        build_command_view(opened.state, "b2")

    assert reads.load_command.call_count == 2
    scanned = [call.args[0] for call in reads.scan_commands.call_args_list]
    assert scanned == ["domains commands/b2", "results commands/b2"]


async def test_only_the_latest_reads_are_kept(opened: StoredState, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("federation.state.commands.MAX_CACHED_GROUPS", 2)
    reads = Mock(wraps=opened.store)
    monkeypatch.setattr(opened.state.table.commands, "_store", reads)

    for name in "abcbca":
        assert opened.state.table.commands.find_domains(f"commands/{name}") == ()

    assert [call.args[0][-1] for call in reads.scan_commands.call_args_list] == list("abca")


@pytest.mark.parametrize("first_byte", [b"0", b"z"])
async def test_damaged_key_never_hides_a_row(path: Path, log: MemoryLog, first_byte: bytes) -> None:
    write(log, *SUBJECTS)
    await create_store(path, log)
    intact = await asyncio.to_thread(path.read_bytes)

    for number, damaged in enumerate(DELIVERIES):
        key, copy = format_row_key(f"deliveries {ROOT}", damaged).encode(), path.with_stem(str(number))
        copy.write_bytes(intact.replace(key, first_byte + key[1:]))
        replica = StoredState(copy, log)
        await replica.open()
        for subject in SUBJECTS:
            with suppress(StoreFileCorrupt):
                assert replica.state.table.peek(ROOT, subject)
        with pytest.raises(StoreFileCorrupt):
            list(replica.state.table.commands.iter_deliveries(ROOT))
        with pytest.raises(StoreFileCorrupt):
            await replica.store.scrub()
        await replica.store.close()


async def test_forged_list_position_does_not_reach_the_store(opened: StoredState, log: MemoryLog) -> None:
    write(log, *COMMANDS)
    opened.follow()
    await wait_until_saved(opened)

    assert len(list(opened.state.table.commands.iter_newest(bool, "0\ud800"))) == len(COMMANDS)


async def test_lost_row_is_found_at_startup(path: Path, log: MemoryLog) -> None:
    write(log, *SUBJECTS)
    await create_store(path, log)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("DELETE FROM commands WHERE key LIKE '%commands/b/n1'")

    replica = StoredState(path, log)
    assert await replica.open() == 0
    await replica.store.close()


#: A command record with its targets, or a delivery record with its node and state.
Record = frozenset[str] | tuple[str, int]


def draft_record(record: Record, is_concurrent: bool, proposal: Proposal) -> None:
    context = () if is_concurrent else None
    if isinstance(record, frozenset):
        command_record = records_pb2.CommandRecord(command_id="a", nodes=sorted(record))
        proposal.write(ROOT, "commands/a", COMMAND, command_record, principal="a", context=context)
    else:
        node, state = record
        delivery = command_pb2.Delivery(state=command_pb2.DeliveryState.Name(state))
        proposal.write(ROOT, f"commands/a/{node}", DELIVERY, delivery, principal="a", context=context)


async def check_unfinished_index(path: Path, steps: list[tuple[Record, bool, bool]]) -> None:
    log = MemoryLog()
    replica, table = StoredState(path, log), log.controller.state.table
    await replica.open()
    try:
        for record, is_concurrent, restarts in steps:
            log.controller.submit(partial(draft_record, record, is_concurrent))
            log.hash_new()
            replica.follow()
            if restarts:
                await replica.store.close()
                replica = StoredState(path, log)
                assert await replica.open() == log.controller.state.next_offset
            command_records = table.peek(ROOT, "commands/a").get(COMMAND, ())
            targets = {node for command_record in command_records for node in command_record.body().nodes}
            finished = {
                node
                for node in "xy"
                if (writes := table.peek(ROOT, f"commands/a/{node}").get(DELIVERY))
                and all(write.body().state in FINISHED for write in writes)
            }
            expected = [] if targets == finished else ["commands/a"]
            assert replica.state.table.commands.list_unfinished(ROOT) == expected
    finally:
        await replica.store.close()


NODES = st.sampled_from("xy")
RECORDS = st.frozensets(NODES) | st.tuples(NODES, st.sampled_from(command_pb2.DeliveryState.values()))


@examples(percent=50)
@given(st.lists(st.tuples(RECORDS, st.booleans(), st.booleans()), min_size=3, max_size=8))
def test_unfinished_commands_match_a_scan_of_the_deliveries(steps: list[tuple[Record, bool, bool]]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(check_unfinished_index(Path(directory) / "store.sqlite", steps))


DOMAINS = (ROOT, "zone")

#: A domain, a command ID, a record, and whether the record is concurrent with the previous ones.
Change = tuple[str, str, Record, bool]


def draft_changes(changes: list[Change], proposal: Proposal) -> None:
    for domain, command_id, record, is_concurrent in changes:
        subject, context = f"commands/{command_id}", () if is_concurrent else None
        if isinstance(record, frozenset):
            command_record = records_pb2.CommandRecord(nodes=sorted(record), target_count=len(DOMAINS))
            proposal.write(domain, subject, COMMAND, command_record, principal="a", context=context)
        else:
            delivery = command_pb2.Delivery(state=command_pb2.DeliveryState.Name(record[1]))
            subject += f"/{record[0]}"
            proposal.write(domain, subject, DELIVERY, delivery, principal="a", context=context)


def compare_lists_with_scan(state: FederationState, scope: tuple[str, ...]) -> None:
    commands, in_scope = state.table.commands, scope.__contains__
    for node in "xy":
        records = sorted(
            (-record.hlc, command_id)
            for domain, command_id in product(scope, "ab")
            for record in state.table.peek(domain, f"commands/{command_id}").get(COMMAND, ())
            if node in record.body().nodes
        )
        positions = list(commands.iter_newest(in_scope, node=node))
        assert [position[-1] for position in positions] == list(dict.fromkeys(name for _, name in records))
        for count, position in enumerate(positions, 1):
            assert list(commands.iter_newest(in_scope, position, node)) == positions[count:]

    scanned = list(commands.iter_newest(in_scope))
    indexed = list(commands.iter_by_state(in_scope, [DISPATCHED]))
    assert indexed == [position for position in scanned if position in indexed]
    for position in scanned:
        view = build_command_view(state, position[-1])
        assert view is not None
        for count_field, _ in view.deliveries.ListFields():
            assert position in commands.iter_by_state(in_scope, [count_field.number])
        if not view.done:
            assert position in indexed
        elif not any(view.name in commands.list_unfinished(domain) for domain in DOMAINS):
            assert position not in indexed
        assert list(commands.iter_by_state(in_scope, [DISPATCHED], position)) == [
            entry for entry in indexed if entry > position
        ]


async def check_filtered_lists(path: Path, steps: list[tuple[list[Change], bool]]) -> None:
    log = MemoryLog()
    log.controller.declare("zone", ROOT)
    log.hash_new()
    replica = StoredState(path, log)
    await replica.open()
    try:
        for changes, restarts in steps:
            log.controller.submit(partial(draft_changes, changes))
            log.hash_new()
            replica.follow()
            if restarts:
                await replica.store.close()
                replica = StoredState(path, log)
                assert await replica.open() == log.controller.state.next_offset
            for scope in (DOMAINS, DOMAINS[:1], DOMAINS[1:]):
                compare_lists_with_scan(replica.state, scope)
    finally:
        await replica.store.close()


SUCCEEDED, DISPATCHED = command_pb2.DELIVERY_STATE_SUCCEEDED, command_pb2.DELIVERY_STATE_DISPATCHED
FAILED = command_pb2.DELIVERY_STATE_FAILED
ISSUE: list[Change] = [(domain, "a", frozenset("x"), False) for domain in DOMAINS]
FINISH: list[Change] = [(domain, "a", ("x", SUCCEEDED), False) for domain in DOMAINS]
REOPEN: list[Change] = [(domain, "a", ("x", DISPATCHED), False) for domain in DOMAINS]
CHANGES = st.tuples(
    st.sampled_from(DOMAINS),
    st.sampled_from("ab"),
    st.frozensets(NODES, min_size=1, max_size=1) | st.tuples(NODES, st.sampled_from([SUCCEEDED, FAILED, DISPATCHED])),
    st.booleans(),
)
COMMITS = st.sampled_from([ISSUE, FINISH, REOPEN]) | st.lists(CHANGES, min_size=1, max_size=3)


@examples(percent=50)
@example([(ISSUE, True), (FINISH, False), (REOPEN, True), (FINISH[:1], True), (FINISH, True)])
@example([(ISSUE, True), (FINISH, True), ([(DOMAINS[0], "a", ("x", FAILED), False)], True)])
@example([(FINISH, False), (ISSUE[:1], True), (ISSUE[1:], True)])
@example([(ISSUE, True), (FINISH, False), (ISSUE[:1], False)])
@given(st.lists(st.tuples(COMMITS, st.booleans()), min_size=3, max_size=8))
def test_filtered_lists_match_a_full_scan(steps: list[tuple[list[Change], bool]]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(check_filtered_lists(Path(directory) / "store.sqlite", steps))


@pytest.mark.parametrize(
    ("saving", "unsaved", "open_count"), [([ISSUE], FINISH, 0), ([ISSUE, FINISH], REOPEN, 1)], ids=["finish", "reopen"]
)
async def test_state_index_is_current_during_a_checkpoint(
    log: MemoryLog, saving: list[list[Change]], unsaved: list[Change], open_count: int
) -> None:
    commands = log.controller.state.table.commands
    log.controller.declare("zone", ROOT)
    for changes in saving:
        log.controller.submit(partial(draft_changes, changes))
    commands.take_unsaved()

    log.controller.submit(partial(draft_changes, unsaved))

    assert len(list(commands.iter_by_state(bool, [DISPATCHED]))) == open_count


async def test_node_records_under_a_commands_name_do_not_damage_the_store(opened: StoredState, log: MemoryLog) -> None:
    def draft(aspect: Aspect, proposal: Proposal) -> None:
        body, moved_from = getattr(event_pb2.Event(), aspect), event_pb2.MovedFrom(domain="x")
        for subject in ("commands/a", "commands/a/n1"):
            proposal.write(ROOT, subject, aspect, body, principal="a", moved_from=moved_from)

    for _ in range(2):
        for aspect in MOVED_ASPECTS:
            log.controller.submit(partial(draft, aspect))
        log.hash_new()
        opened.follow()
        await wait_until_saved(opened)

    await opened.store.scrub()
    assert state_contents(opened.state) == state_contents(log.controller.state)
