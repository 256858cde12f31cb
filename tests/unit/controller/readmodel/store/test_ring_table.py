"""Tests that appended reports read back like updates in place, but modify far fewer pages."""

import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.readmodel.store.column_parts import ColumnChanges
from controller.readmodel.store.connections import PAGE_BYTES
from controller.readmodel.store.file import LogPosition, Provenance, StoreBatch, StoreFile
from federation.events.aspects import ACTUAL_STATE, NODE_SPEC
from federation.events.codec import EventDecoder
from federation.state.table import Aspects
from federation.storage.checkpoint import CheckpointDelta
from federation.storage.stored_writes import unpack_aspects
from souverix.v1 import node_pb2
from tests.support.builders.components import running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.readmodel.store.stored_state import NONCE, MemoryLog

NODES = st.sampled_from(["nodes/a", "nodes/b", "nodes/c"])


@cache
def node_versions() -> list[Aspects]:
    """Returns a node with each of three reports, then without a report, and then with conflicting reports."""
    log, versions = MemoryLog(), []
    log.add_nodes(1)
    for version in "123":
        log.write("nodes/n0", ACTUAL_STATE, node_pb2.ActualState(components=running_app(version)))
        versions.append(dict(log.controller.state.table.peek(ROOT, "nodes/n0")))
    conflict = versions[0][ACTUAL_STATE] + versions[1][ACTUAL_STATE]
    return [*versions, {NODE_SPEC: versions[0][NODE_SPEC]}, {ACTUAL_STATE: conflict}]


@contextmanager
def open_file(path: Path) -> Iterator[StoreFile]:
    with closing(StoreFile(path)) as file:
        file.open(Provenance(NONCE, "controller", "key", "rules"))
        yield file


def write(file: StoreFile, versions: Mapping[str, int]) -> None:
    rows = [(ROOT, node, node_versions()[version]) for node, version in versions.items()]
    parts = CheckpointDelta({}, {}, [])
    file.write(StoreBatch(LogPosition(1, b""), rows, {}, parts, ColumnChanges(), 4_000))


def events(aspects: Aspects) -> set[object]:
    return {(event.origin, event.sequence, event.raw) for siblings in aspects.values() for event in siblings}


def check_contents(file: StoreFile, versions: Mapping[str, int]) -> None:
    for node, version in versions.items():
        aspects, report, _ = file.load(ROOT, [node])[node]
        assert dict(file.load_reports(ROOT, [node])).get(node, b"") == report
        parts = [events(unpack_aspects(part, EventDecoder())) for part in (aspects, report)]
        assert parts[0] | parts[1] == events(node_versions()[version])


@given(st.lists(st.dictionaries(NODES, st.integers(0, 4)), min_size=12))
def test_file_returns_the_latest_values(
    tmp_path_factory: pytest.TempPathFactory, batches: list[dict[str, int]]
) -> None:
    latest: dict[str, int] = {}
    with open_file(tmp_path_factory.mktemp("ring") / "store.sqlite") as file:
        for versions in batches:
            write(file, versions)
            latest |= versions
            check_contents(file, latest)


def test_scattered_reports_share_pages(path: Path) -> None:
    versions = {f"nodes/n{number}": 0 for number in range(4_000)}
    with open_file(path) as file:
        write(file, versions)
    changed = dict.fromkeys(list(versions)[::40], 1)

    with open_file(path) as file:
        write(file, changed)

        assert Path(f"{path}-wal").stat().st_size < len(changed) / 3 * PAGE_BYTES
        check_contents(file, versions | changed)


def test_space_is_reclaimed_without_losing_the_values_of_quiet_nodes(path: Path) -> None:
    versions = {f"nodes/n{number}": number % 3 for number in range(20)}
    with open_file(path) as file, closing(sqlite3.connect(path)) as connection:
        write(file, versions)
        for number in range(301):
            write(file, {"nodes/n0": number % 3})

        check_contents(file, versions)
        [(entries,)] = connection.execute("SELECT count(*) FROM reports_entries")
        assert entries < 4 * len(versions)
