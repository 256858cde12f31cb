"""Tests that cached nodes equal freshly built nodes."""

from unittest.mock import Mock

import pytest

from controller.fleet.twin import node as node_module
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.node import LocatedNode, NodeCache, compose_node, fill_stored_fields, find_node
from souverix.v1 import node_pb2
from tests.support.examples import seeds
from tests.unit.controller.readmodel.fleets import RandomFleet


@seeds(1, thorough=4)
def test_cached_nodes_match_rebuilt_nodes_after_every_write(seed: int) -> None:
    fleet, kept = RandomFleet(seed, nodes=12), NodeCache()
    state, compared = fleet.state, 0
    for _ in range(250):
        fleet.step()
        freshness = Freshness(state, "global", fleet.controller.now_ms)
        for subject in _subjects(fleet):
            at = find_node(state, subject)
            if at is None:
                continue
            node = node_pb2.Node()
            kept.fill(node, state, at, freshness)
            assert node == compose_node(state, at, freshness)
            compared += 1
    assert compared > 250


def test_cache_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    compose = Mock(side_effect=fill_stored_fields)
    monkeypatch.setattr(node_module, "fill_stored_fields", compose)
    monkeypatch.setattr(node_module, "NODE_CACHE_SIZE", 3)
    fleet, kept = RandomFleet(1, nodes=12), NodeCache()
    for _ in range(200):
        fleet.step()
    freshness = Freshness(fleet.state, "global", fleet.controller.now_ms)
    nodes = [at for s in _subjects(fleet) if (at := find_node(fleet.state, s))]

    def composed(*again: LocatedNode) -> int:
        compose.reset_mock()
        for at in again:
            kept.fill(node_pb2.Node(), fleet.state, at, freshness)
        return compose.call_count

    # Nodes with concurrent values are never cached.
    keepable = [at for at in nodes if composed(at) + composed(at) == 1]
    assert len(keepable) > 3
    for _ in range(2):
        assert composed(*keepable) == len(keepable)
    assert composed(*keepable[-3:]) == 0


def _subjects(fleet: RandomFleet) -> set[str]:
    subjects = fleet.state.table.subjects
    return {s for (_, kind), some in subjects.items() if kind == "nodes" for s in some}
