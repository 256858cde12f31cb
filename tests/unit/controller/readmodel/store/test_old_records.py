"""Records that accumulate with a fleet's age leave memory, but stay in the replicated state."""

import pickle
from pathlib import Path

from controller.features.conflicts.messages import build_conflict_message
from federation.events import aspects
from federation.state.table import SubjectTable
from souverix.internal.v1 import event_pb2, records_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.support.fakes.memory_store import state_contents
from tests.unit.controller.readmodel.store.stored_state import MemoryLog, StoredState


def test_index_of_a_rollout_record_is_linear_in_its_domains() -> None:
    def measure_bytes(domain_count: int) -> int:
        table = SubjectTable()
        for number in range(domain_count):
            table.put_stored([(f"zone-{number:04}", "jobruns/parent.restart", 0)])
        return len(pickle.dumps([attribute for attribute in vars(table).values() if isinstance(attribute, dict)]))

    assert measure_bytes(800) < 5 * measure_bytes(200)


async def test_only_the_owners_record_of_a_job_stays_in_memory(path: Path, log: MemoryLog) -> None:
    inherited, owned = "jobruns/parent.restart", f"jobruns/{ROOT}.restart"
    for subject in (inherited, owned):
        log.write(subject, aspects.DOMAIN_ROLLOUT, records_pb2.DomainRolloutRecord(revision="1"))
    for _ in ("replay", "restart"):
        opened = StoredState(path, log, max_hot_subjects=0)
        await opened.open()
        assert state_contents(opened.state) == state_contents(log.controller.state)
        await opened.store.close()
        assert opened.state.table.get_if_hot(ROOT, inherited) is None
        assert opened.state.table.get_if_hot(ROOT, owned) is not None


async def test_values_of_a_resolved_conflict_are_read_from_the_store(path: Path, log: MemoryLog) -> None:
    event = event_pb2.Event()
    event.policy.version = "overruled"
    record = records_pb2.ConflictRecord(conflict_id="c1", domain=ROOT, subject="policies/base", aspect=aspects.POLICY)
    record.siblings.add(controller="a", incarnation="1", sequence=1, event=event.SerializeToString())
    log.write("conflicts/c1", aspects.CONFLICT, record)
    for _ in ("replay", "restart"):
        opened = StoredState(path, log, max_hot_subjects=0)
        await opened.open()
        assert state_contents(opened.state) == state_contents(log.controller.state)
        [value] = build_conflict_message(opened.state, "c1").values
        assert value.value.fields["version"].string_value == "overruled"
        await opened.store.close()
        assert opened.state.table.get_if_hot(ROOT, "conflicts/c1") is None
        assert b"overruled" not in opened.state.conflicts.recorded["c1"][1].raw
