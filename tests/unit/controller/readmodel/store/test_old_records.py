"""Records that accumulate with a fleet's age leave memory, but stay in the replicated state."""

from __future__ import annotations

import pickle
from pathlib import Path

from federation.events import aspects
from federation.state.table import SubjectTable
from souverix.internal.v1 import facts_pb2
from tests.federation_fixture import ROOT
from tests.federation_store import contents
from tests.unit.controller.readmodel.store.opened import Log, Opened


def test_index_of_a_run_record_is_linear_in_its_domains() -> None:
    def measure_bytes(domain_count: int) -> int:
        table = SubjectTable()
        for number in range(domain_count):
            table.put_cold(f"zone-{number:04}", "jobruns/parent.restart")
        return len(pickle.dumps([each for each in vars(table).values() if isinstance(each, dict)]))

    assert measure_bytes(800) < 5 * measure_bytes(200)


async def test_only_the_owners_record_of_a_job_stays_in_memory(path: Path, log: Log) -> None:
    inherited, owned = "jobruns/parent.restart", f"jobruns/{ROOT}.restart"
    for subject in (inherited, owned):
        log.write(subject, aspects.ROLLOUT_RUN, facts_pb2.RolloutRun(revision="1"))
    for _ in ("replay", "restart"):
        opened = Opened(path, log, max_hot_subjects=0)
        await opened.open()
        assert contents(opened.state) == contents(log.controller.state)
        await opened.store.close()
        assert opened.state.table.get_if_hot(ROOT, inherited) is None
        assert opened.state.table.get_if_hot(ROOT, owned) is not None
