"""The indicators of the connectivity states."""

import html
import re
from typing import Any

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.console.app import Renderer
from souverix.console.connectivity import fill_debt_segments
from souverix.v1 import node_pb2

NOW_S = 1_800_000_000
EARLIER, LATER = {"seconds": NOW_S - 300}, {"seconds": NOW_S + 240}
REPLAY = {"replay_required": True, "replay_total_messages": 900}


@pytest.fixture(scope="module")
def macros() -> Any:
    template = Renderer().templates.get_template("connectivity.html")
    return template.make_module({"as_of_time": Timestamp(seconds=NOW_S), "is_site_on_schedule": False})


@pytest.mark.parametrize(
    ("mode", "fields", "indicator"),
    [
        ("LIVE", {"sync_debt": {"behind": {}}}, "Sync debt none"),
        ("DELAYED", {"quality": {"rtt": {"seconds": 2}}}, "Latency 2.0 s"),
        ("EDGE_CACHED", {"return_eta": LATER}, "Expected return in 4m"),
        ("AUTONOMOUS", {}, "Sync debt unknown Expected return unknown"),
        ("DISCONNECTED", {"last_seen_time": EARLIER}, "Last seen 5m ago"),
        ("RETURNING", {"sync_debt": REPLAY}, "no estimate yet 0 of 900 reports"),
        ("REPLAYING", {"sync_debt": {"replay_required": True}}, "Replay in progress"),
        (
            "REPLAYING",
            {"sync_debt": {**REPLAY, "replayed_messages": 300, "replay_eta": LATER}},
            "done in 4m 300 of 900 reports",
        ),
        (
            "UNSPECIFIED",
            {"last_known": {"mode": "CONNECTIVITY_MODE_LIVE"}, "unreachable_since_time": EARLIER},
            "was ● live 5m ago",
        ),
    ],
)
def test_node_indicators(macros: Any, mode: str, fields: dict[str, Any], indicator: str) -> None:
    node = node_pb2.Node(connectivity={"link": {"mode": f"CONNECTIVITY_MODE_{mode}"}, **fields})
    text = html.unescape(re.sub(r"<[^>]+>", " ", macros.node_connectivity(node)))
    assert indicator in " ".join(text.split())


def test_debt_meter_fills_one_segment_after_another() -> None:
    assert fill_debt_segments(0) == [0, 0, 0, 0]
    assert fill_debt_segments(465) == [100, 50, 0, 0]
    assert fill_debt_segments(10**9) == [100, 100, 100, 100]
