"""Tests that packed conditions produce the same items as one object per condition."""

import random
import tracemalloc

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from controller.features.attention.checks.connectivity import NODE_AUTONOMOUS, NODE_DISCONNECTED
from controller.features.attention.checks.health import NODE_UNHEALTHY
from controller.features.attention.conditions import AttentionKind, Cause, Condition
from controller.features.attention.queue import PACKED_PER_DESCRIPTION, AttentionQueue
from controller.fleet.attention.rules import Severity
from controller.readmodel.columns import NodeColumns
from controller.readmodel.node_summary import NodeSummary
from tests.support.examples import examples

PREFIXES = {NODE_AUTONOMOUS: "mode:", NODE_DISCONNECTED: "mode:", NODE_UNHEALTHY: "health:"}
#: In row order, which differs from the order of their IDs. The first two nodes are relays.
NODES = [f"n{number}" for number in range(16, 0, -1)]


class Queues:
    """One queue that gets conditions in bulk, and one that gets them individually."""

    def __init__(self, seed: int, threshold: int) -> None:
        self.rng = random.Random(seed)
        self.columns = NodeColumns()
        self.conditions: dict[str, list[Condition]] = {}
        self.packed = AttentionQueue(self.conditions.__getitem__, threshold, self.columns)
        self.plain = AttentionQueue(self.conditions.__getitem__, threshold)
        for node in NODES:
            self.columns.put(node, NodeSummary("a"))

    def change_node(self, row: int, kind: AttentionKind) -> Condition:
        rng = self.rng
        relay = rng.choice(NODES[:2]) if row > 1 and rng.random() < 0.1 else ""
        domain, severity = rng.choice("aaaab"), rng.choice(list(Severity))
        self.columns.put(NODES[row], NodeSummary(domain, relay=relay))
        relay = f"nodes/{relay}" if relay and kind is not NODE_UNHEALTHY else ""
        subject, since_ms = f"nodes/{NODES[row]}", rng.randrange(4)
        return Condition(kind, domain, subject, severity, since_ms, "", "", nodes=1, relay=relay)

    def step(self) -> None:
        rng = self.rng
        kind, prefix = rng.choice(list(PREFIXES.items()))
        rows = np.array(sorted(rng.sample(range(len(NODES)), rng.choice([1, 4, 14]))))
        is_bulk, is_resolved = rng.random() < 0.8, rng.random() < 0.3
        found = [self.change_node(row, kind) for row in rows.tolist()]
        for condition in found:
            source = prefix + condition.subject
            self.conditions[source] = [] if is_resolved else [condition]
            for queue in [self.plain] if is_bulk else [self.plain, self.packed]:
                queue.put(source, self.conditions[source])
        if is_bulk and is_resolved:
            self.packed.clear_rows(prefix, rows)
        elif is_bulk:
            severities, since_ms = np.array([(condition.severity, condition.since_ms) for condition in found]).T
            self.packed.put_rows(prefix, kind, rows, severities, since_ms)


def describe(queue: AttentionQueue) -> object:
    queue.refresh()
    subjects = [f"nodes/{node}" for node in NODES]
    buckets = [(kind, domain) for kind in PREFIXES for domain in "ab"]
    return (
        {item: queue.count_covered_nodes(item, set(subjects[::2])) for item in queue.items()},
        [queue.has_any(*bucket) for bucket in buckets],
        [queue.start_time_ms(Cause(*bucket, name)) for bucket in buckets for name in subjects],
    )


@examples(percent=50)
@given(seed=st.integers(0, 100_000), threshold=st.sampled_from([1, 3, 8]))
def test_packed_conditions_match_individual_ones(seed: int, threshold: int) -> None:
    queues = Queues(seed, threshold)
    for _ in range(30):
        queues.step()
        if queues.rng.random() < 0.6:
            assert describe(queues.packed) == describe(queues.plain)


def test_large_group_needs_no_object_per_node_and_waits_for_its_time_slice() -> None:
    columns, rows = NodeColumns(), np.arange(PACKED_PER_DESCRIPTION)
    for row in rows:
        columns.put(f"n{row}", NodeSummary("a"))
    queue = AttentionQueue(lambda _: [], 20, columns)
    severities = np.full(len(rows), Severity.LOW)
    queue.put_rows("mode:", NODE_AUTONOMOUS, rows, severities, rows)  # Triggers NumPy's lazy imports.

    tracemalloc.start()
    queue.put_rows("health:", NODE_UNHEALTHY, rows, severities, rows)
    retained_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert retained_bytes < 32 * len(rows)
    for item_count in (1, 2):
        queue.refresh(max_described=1)
        assert [item.nodes for item in queue.items()] == [len(rows)] * item_count
