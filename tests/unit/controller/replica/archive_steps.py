"""Fills the archive of a replica, and reads what retention has kept."""

import pytest

from controller.config.history import HistorySection
from controller.eventlog.archive.segment import Segment
from controller.replica import retention
from controller.replica.retention import ArchivePruner
from federation.events.aspects import ACTUAL_STATE
from souverix.v1 import node_pb2
from tests.support.builders.components import running_app
from tests.unit.controller.replica.compacting_replica import CompactingReplica

DAY_MS = 86_400_000
NODES = 5


@pytest.fixture(autouse=True)
def few_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "SEGMENTS_PER_JOB", 3)


async def write_reports(at: CompactingReplica, count: int) -> None:
    """Commits reports of some nodes, of 2 KB each."""
    for number in range(count):
        state = node_pb2.ActualState(components=running_app(f"{number} " + "x" * 2048))
        node = f"nodes/n{number % NODES}"
        await at.replica.journal().submit(
            lambda p, node=node, state=state: p.write("zone", node, ACTUAL_STATE, state, principal="node")
        )


async def fill_archive(at: CompactingReplica, count: int) -> list[Segment]:
    """Writes reports until the replica has archived segments, and returns the segments."""
    await at.write(1)
    await write_reports(at, count)
    await at.stored()
    await at.compaction.run_once()
    return at.log.trimmed_segments()


def archive_pruner(at: CompactingReplica, history: HistorySection | None = None) -> ArchivePruner:
    return ArchivePruner(at.replica, at.log, history or HistorySection())
