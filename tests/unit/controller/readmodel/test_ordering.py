import json
from random import Random

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.twin.component_views import get_component_version, to_component_versions
from controller.fleet.twin.connectivity import PRESENT_MS
from controller.readmodel.columns import NodeColumns
from controller.readmodel.node_summary import NodeSummary
from controller.readmodel.ordering import build_cursor, next_rows, parse_order, read_cursor
from controller.readmodel.snapshot import Snapshot
from federation.errors import InvalidWrite
from tests.support.examples import examples

VERSIONS = ("", "1.4.10", "1.4.9", "1.4.9-rc.1", "2.0", "odd")
BY_PRECEDENCE = ("", "odd", "1.4.9-rc.1", "1.4.9", "1.4.10", "2.0")


def columns(seed: int, nodes: int) -> tuple[NodeColumns, dict[str, NodeSummary]]:
    rng = Random(seed)
    held = {}
    columns = NodeColumns()
    for number in rng.sample(range(1000), nodes):
        summary = NodeSummary(
            domain="d",
            drift_score=float(rng.randrange(3)),
            release=(to_component_versions({"app": rng.choice(VERSIONS)}, "app"), (), ""),
            region=rng.choice(["", "a", "b"]),
            unchanged_until_ms=rng.choice([0, 1000, 2000, PRESENT_MS]),
        )
        held[f"n{number}"] = summary
        columns.put(f"n{number}", summary)
    return columns, held


KEYS = {
    "score": lambda s: s.drift_score,
    "version": lambda s: BY_PRECEDENCE.index(get_component_version(s.release[0])),
    "region": lambda s: s.region,
    "report_time": lambda s: s.unchanged_until_ms,
    "stale_by": lambda s: -s.unchanged_until_ms,
}


@examples(percent=200)
@given(
    seed=st.integers(0, 30),
    order=st.lists(st.tuples(st.sampled_from(sorted(KEYS)), st.booleans()), max_size=3, unique_by=lambda key: key[0]),
    by_id=st.sampled_from(["", "id", "id desc"]),
    size=st.integers(1, 12),
)
def test_pages_combine_into_all_nodes_in_order(seed: int, order: list[tuple[str, bool]], by_id: str, size: int) -> None:
    made, held = columns(seed, 40)
    fitting = {node_id for node_id, summary in held.items() if summary.region != "b"}
    text = ", ".join([name + (" desc" if down else "") for name, down in order] + [by_id] * bool(by_id))
    fields = parse_order(text)

    wanted = sorted(fitting, reverse=by_id == "id desc")
    for name, down in reversed(order):
        wanted.sort(key=lambda node_id, key=KEYS[name]: key(held[node_id]), reverse=down)

    found: list[str] = []
    cursor = None
    now_ms = 10_000
    while True:
        at = Snapshot(made, now_ms, {})
        mask = np.array([made.ids.get_id(row) in fitting for row in range(len(made))])
        rows = next_rows(at, mask, fields, cursor, size)
        found += [made.ids.get_id(int(row)) for row in rows]
        if len(rows) < size:
            break
        cursor = read_cursor(json.dumps(build_cursor(at, int(rows[-1]), fields)), fields)
        now_ms += 500  # ages grow between pages
    if any(down for _, down in order):
        # Like sorted(), pages keep ties in their original order when reversed.
        assert len(found) == len(wanted)
    assert found == wanted


def test_cursor_survives_deletion_of_its_row_and_insertions() -> None:
    made, _ = columns(1, 0)
    for node_id, score in (("a", 1.0), ("b", 3.0), ("c", 4.0)):
        made.put(node_id, NodeSummary("d", drift_score=score))
    order = parse_order("score desc")
    at = Snapshot(made, 0, {})
    rows = next_rows(at, made.column("present"), order, None, 2)
    cursor = build_cursor(at, int(rows[-1]), order)

    made.put("b", None)
    made.put("aa", NodeSummary("d", drift_score=2.0))
    rows = next_rows(at, made.column("present"), order, cursor, 10)

    assert [made.ids.get_id(int(row)) for row in rows] == ["aa", "a"]


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ("colour", "'colour' is not a sortable field"),
        ("tags", "'tags' is not a sortable field"),
        ("score down", 'expected "FIELD" or "FIELD desc"'),
        ("score,", 'expected "FIELD" or "FIELD desc"'),
        ("score,version,region,phase,mode", "more than 4 fields"),
        ("x" * 600, "longer than 512 bytes"),
    ],
)
def test_invalid_orders_are_rejected(text: str, expected_text: str) -> None:
    with pytest.raises(InvalidWrite, match=expected_text):
        parse_order(text)


@pytest.mark.parametrize(
    "cursor", ["", "{}", "[]", '["a"]', "[1]", '["x", "a"]', '[1e999, "a"]', '[1, "\\ud800"]', "[1, 2]"]
)
def test_cursor_from_another_order_is_rejected(cursor: str) -> None:
    with pytest.raises(InvalidWrite, match="page_token"):
        read_cursor(cursor, parse_order("score"))


def test_deeply_nested_cursor_is_rejected() -> None:
    with pytest.raises(InvalidWrite, match="page_token"):
        read_cursor("[" * 3000, parse_order("score"))
