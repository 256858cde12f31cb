"""Optimized formatters for long lists produce the same output as the standard formatters."""

import json
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from souverix.cli.output.output import escape_unprintable
from souverix.cli.output.table import EMPTY_CELL
from souverix.cli.output.yaml_writer import dump_with_pyyaml, dump_yaml
from souverix.cli.results import format_row, format_rows
from souverix.v1 import node_pb2
from tests.support.examples import examples
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

WORDS = ["no", "null", "1e3", "0x1f", "1.5", "02:00", "2026-02-27", "2026-02-27T03:45:00Z", "a" * 70]
TEXTS = st.one_of(
    st.text(),
    st.text("ab1 :#-.,'\"\n=@", max_size=6),
    st.lists(st.sampled_from([*WORDS, "a", "word", "b:"]), min_size=1, max_size=20).map(" ".join),
    st.sampled_from(WORDS),
    st.integers(60, 135).map(lambda length: "a " + "b" * length),
)
DOCUMENTS = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=12,
)


@given(DOCUMENTS)
@example({"a": [[{"b": ["word " * 30 + "end", {}, []]}, "one\ntwo"]], "Zürich": {"c": 1e22}})
@example({"at": {f"a{n}": "b " + "c" * length + " d" for n, length in enumerate(range(66, 76))}})
@examples(percent=300)
def test_yaml_output_matches_the_library(document: Any) -> None:
    unshared = json.loads(json.dumps(document))
    assert dump_yaml(unshared) == dump_with_pyyaml(unshared)


def test_an_object_that_occurs_twice_gets_no_alias() -> None:
    shared = ["a"]
    assert dump_yaml({"one": shared, "two": shared}) == "one:\n- a\ntwo:\n- a"


NODES = st.builds(
    node_pb2.Node,
    id=st.text(st.characters(codec="utf-8"), max_size=2),
    unconfirmed=st.booleans(),
    placement_epoch=st.integers(0, 2),
    spec=st.fixed_dictionaries({"kind": st.integers(0, 7), "tags": st.lists(st.just("lab"))}),
    drift=st.fixed_dictionaries({"score": st.sampled_from([0.0, -0.0, 0.5])}),
    as_of_time=st.none() | st.fixed_dictionaries({"seconds": st.sampled_from([0, 1, 86_400 * 7])}),
    actual_state=st.none() | st.integers(0, 1).map(lambda percent: {"runtime": {"battery_pct": percent}}),
)
FIELDS = (
    *("id", "unconfirmed", "placement_epoch", "spec.kind", "spec.tags", "drift.score"),
    *("as_of_time", "actual_state.runtime.battery_pct"),
)


@given(st.lists(NODES, max_size=6))
def test_batch_row_formatting_matches_single_row_formatting(nodes: list[node_pb2.Node]) -> None:
    def shown(rows: Any) -> Any:
        return [
            [escape_unprintable(c) or EMPTY_CELL if isinstance(c, str) else (c.plain, c.style) for c in row]
            for row in rows
        ]

    columns = {field: field for field in FIELDS}
    assert shown(format_rows(columns, nodes)) == shown(format_row(columns, node) for node in nodes)


@pytest.mark.parametrize(
    ("output", "views"),
    [
        ("table", [node_pb2.NODE_VIEW_BASIC]),
        ("name", [node_pb2.NODE_VIEW_BASIC]),
        *((output, [node_pb2.NODE_VIEW_FULL]) for output in ("wide", "csv", "yaml")),
    ],
)
async def test_tables_request_the_basic_view(
    serve: Serve, controller: ScriptedController, output: str, views: list[int]
) -> None:
    listed = node_pb2.ListNodesResponse(nodes=[{"name": "nodes/n1", "id": "n1"}])
    controller.on(node_pb2.ListNodesRequest, listed)
    result = await ctl("get", "nodes", "-o", output, "--server", await serve(controller))
    assert "n1" in result.out
    assert [request.view for request in controller.requests(node_pb2.ListNodesRequest)] == views
