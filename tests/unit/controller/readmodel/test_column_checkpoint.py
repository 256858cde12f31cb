"""Tests the contents and the size of the column checkpoint. `test_restored.py` compares restarts with a full replay."""

from collections.abc import Iterator
from random import Random
from typing import Any, get_type_hints
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.twin.measurements import NodeChange
from controller.readmodel import column_checkpoint
from controller.readmodel.column_checkpoint import FULL_READ, CheckpointWriter, SavedColumns, load_checkpoint
from controller.readmodel.columns import INTERNED_COLUMNS, NodeColumns
from controller.readmodel.drift_cache import DomainInputs, DriftComparison, RowInputs
from controller.readmodel.node_summary import NodeSummary
from controller.readmodel.row_blocks import decode_block
from souverix.internal.v1 import snapshot_pb2
from tests.support.examples import examples
from tests.unit.controller.readmodel.column_checks import column_contents

PAGE_ROWS = 16
TYPES = get_type_hints(NodeSummary)


@pytest.fixture(autouse=True, scope="module")
def small_sizes() -> Iterator[None]:
    with patch.multiple(
        column_checkpoint, PAGE_ROWS=PAGE_ROWS, MIN_DELTA_ROWS=1, MAX_COMPARED_ROWS=2 * PAGE_ROWS, PENDING_CHECKS=4
    ):
        yield


class CheckpointedColumns:
    """Columns whose checkpoint is kept in a dictionary."""

    def __init__(self, nodes: int = 0) -> None:
        self.columns = NodeColumns()
        self.pending: dict[str, NodeChange] = {}
        self.parts: dict[str, bytes] = {}
        self.writer = CheckpointWriter(self.columns, self.pending.get)
        for number in range(nodes):
            self.columns.put(f"n{number}", NodeSummary("d"))
        self.save()

    def save(self) -> dict[str, bytes]:
        changes = self.writer.collect_changes(1, has_unread_nodes=False)
        for name in changes.dropped:
            del self.parts[name]
        written = {name: encode() for name, encode in changes.encode.items()}
        self.parts |= written
        return written

    def load(self) -> SavedColumns:
        saved = load_checkpoint(iter(sorted(self.parts.items())))
        assert saved is not None
        return saved

    def restart(self) -> None:
        self.columns, _, manifest = self.load()
        self.writer = CheckpointWriter(self.columns, self.pending.get, manifest)


def count_rows(parts: dict[str, bytes]) -> int:
    return sum(len(decode_block(parts[name]).rows) for name in parts if name.startswith("rows/"))


@examples(percent=20)
@given(st.fixed_dictionaries({name: st.from_type(TYPES[name]) for name in INTERNED_COLUMNS}))
def test_every_column_keeps_its_value_and_type(interned: dict[str, Any]) -> None:
    table, rows = CheckpointedColumns(nodes=1), np.arange(2)
    summary = NodeSummary._make(range(len(TYPES)))._replace(**interned)
    table.columns.put("an-id-of-more-than-16-bytes", summary, RowInputs(DomainInputs(b"p"), b"i"))
    table.save()
    assert repr(table.load().columns.summaries(rows)) == repr(table.columns.summaries(rows))


@examples(percent=15)
@given(seed=st.integers(0, 100_000))
def test_every_batch_leaves_all_rows_and_pending_nodes(seed: int) -> None:
    table, rng = CheckpointedColumns(nodes=40), Random(seed)
    for step in range(25):
        for number in rng.sample(range(40 + step), rng.choice([0, 1, 2, 3, 20])):
            node = f"n{number}"
            if rng.random() < 0.4:
                table.pending[node] = rng.choice([FULL_READ, *NodeChange])
                table.writer.record_modified([node])
            else:
                table.pending.pop(node, None)
                table.columns.put(node, NodeSummary(f"d{step}") if step % 5 else None)
        table.columns.mark_for_read(np.array([rng.randrange(40)]))
        table.save()

        columns, pending, _ = table.load()
        assert column_contents(columns) == column_contents(table.columns)
        assert np.array_equal(columns.column("stale"), table.columns.column("stale"))
        assert pending.items() >= table.pending.items()
        if rng.random() < 0.3:
            table.restart()


def test_writes_follow_the_changes_and_the_size_follows_the_fleet() -> None:
    nodes, rng = 10 * PAGE_ROWS, Random(1)
    table, written_rows = CheckpointedColumns(nodes), []
    for step in range(120):
        for number in rng.sample(range(nodes), 4):
            table.columns.put(f"n{number}", NodeSummary("d", region=f"{step}-{number}"))
        written_rows.append(count_rows(table.save()))
        table.restart()

    assert max(written_rows) <= 4 + PAGE_ROWS
    assert sum(written_rows) <= 3 * 4 * 120
    assert len(table.columns.values["region"]) <= count_rows(table.parts) <= 1.5 * nodes
    assert table.save().keys() == {"head"}


def test_new_comparisons_are_spread_over_batches_without_delaying_other_changes() -> None:
    table, rows = CheckpointedColumns(10 * PAGE_ROWS), np.arange(10 * PAGE_ROWS)
    table.columns.put(f"n{rows[-1]}", NodeSummary("moved"))
    codes = np.zeros(len(rows), np.int32)
    table.columns.put_comparisons(rows, np.zeros_like(rows), [DriftComparison(rules=1)], codes)

    assert [count_rows(table.save()) for _ in range(6)] == [33, 32, 32, 32, 32, 0]
    assert column_contents(table.load().columns) == column_contents(table.columns)


def test_a_long_backlog_is_not_rewritten_by_every_batch() -> None:
    table = CheckpointedColumns()
    table.pending |= {f"n{number}": FULL_READ for number in range(100)}
    table.writer.record_modified(table.pending)
    table.save()

    (written,) = (data for name, data in table.save().items() if name != "head")
    assert len(snapshot_pb2.PendingNodes.FromString(written).subjects) == 4
    table.pending.clear()
    for _ in range(25):
        table.save()
    assert table.parts.keys() == {"head"}


def test_narrow_columns_hold_any_number_of_values() -> None:
    table, names = CheckpointedColumns(), [f"n{number}" for number in range(300)]
    for name in names:
        table.columns.put(name, NodeSummary("d", zone=name))
    table.columns.put_fields(np.arange(len(names)), [{"relay": name} for name in names])
    table.save()

    expected = {name: NodeSummary("d", zone=name, relay=name) for name in names}
    assert column_contents(table.columns) == column_contents(table.load().columns) == expected
