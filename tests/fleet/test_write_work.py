"""Guards against work that a controller does for every write, whether or not the write concerns that work."""

from collections import Counter
from typing import Any

import pytest

from controller.readmodel.columns import NodeColumns
from controller.replica.reconciler import Reconciler
from controller.scheduling.throttle import BURST_PASSES, INTERVAL_S
from federation.events.aspects import PLACEMENT
from federation.state.applied import AppliedCommit
from federation.state.listeners import Listeners
from souverix.v1 import node_pb2
from tests.fleet.fleet import Fleet

WRITES, WRITE_INTERVAL_S = 50, 0.01

#: Before you raise this, check whether the new listener can declare its topics with `listens_to`.
MAX_LISTENERS = 24


def create_nodes(fleet: Fleet) -> None:
    api = fleet.root.api
    for number in range(WRITES):
        api.CreateNode(node_pb2.CreateNodeRequest(node_id=f"site-{number}"))
        fleet.advance(seconds=WRITE_INTERVAL_S)


def test_a_stream_of_new_nodes_causes_little_background_work(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.advance(seconds=5)
    listener_counts: list[int] = []
    reconciled: Counter[str] = Counter()
    index_passes: list[NodeColumns] = []
    select, process, end_pass = Listeners.select, Reconciler._process, NodeColumns.drop_unused_values  # noqa: SLF001

    def count_listeners(listeners: Listeners[Any], applied: AppliedCommit) -> Any:
        selected = select(listeners, applied)
        if PLACEMENT in applied.list_topics():
            listener_counts.append(len(selected))
        return selected

    def count_reconcile(reconciler: Reconciler[Any], key: Any, pending: Any) -> Any:
        reconciled[type(reconciler).__name__] += "nodes/site-" in str(key)
        return process(reconciler, key, pending)

    def count_pass(columns: NodeColumns) -> Any:
        index_passes.append(columns)
        return end_pass(columns)

    with monkeypatch.context() as patch:
        patch.setattr(Listeners, "select", count_listeners)
        patch.setattr(Reconciler, "_process", count_reconcile)
        patch.setattr(NodeColumns, "drop_unused_values", count_pass)
        create_nodes(fleet)

    assert max(listener_counts) <= MAX_LISTENERS
    assert +reconciled == {}
    assert 0 < len(index_passes) <= BURST_PASSES + WRITES * WRITE_INTERVAL_S / INTERVAL_S + 1
    assert len(fleet.root.node_ids()) == WRITES
