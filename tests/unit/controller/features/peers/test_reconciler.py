import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from federation.events import aspects
from federation.events.clock import ms_to_hlc
from federation.events.identifiers import Key, Lane, Origin, StreamId
from souverix.internal.v1 import event_pb2
from souverix.v1 import audit_pb2, domain_pb2, policy_pb2
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.unlinked_federation import UnlinkedFederation, run_unlinked_federation
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

POLICY = Key("edge-zone-a1", "policies/base", aspects.POLICY)


@pytest.fixture
async def federation(tmp_path: Path) -> AsyncIterator[UnlinkedFederation]:
    async with run_unlinked_federation(tmp_path) as federation:
        yield federation


@pytest.fixture
async def root(federation: UnlinkedFederation) -> Controller:
    return await federation.start_root()


@pytest.fixture
async def zone(federation: UnlinkedFederation, root: Controller) -> Controller:
    return await federation.start_below(root, "edge-zone-a1-control", "edge-zone-a1")


async def take_over(root: Controller) -> None:
    """Forces a transfer of the zone's authority upstream, without notifying the zone."""
    request = domain_pb2.TransferAuthorityRequest(
        domain="edge-zone-a1", to_controller=root.name, force=True, reason="site lost"
    )
    await root.api.transfer_authority(request, as_caller())


async def write_policy(at: Controller, version: str, later_ms: int = 0) -> None:
    """Writes the policy; `later_ms` from now by the writer's clock."""
    hlc = ms_to_hlc(time.time_ns() // 1_000_000 + later_ms) if later_ms else None
    await at.write(POLICY, policy_pb2.PolicySpec(version=version), hlc=hlc)


async def test_late_writes_of_a_superseded_master_are_audited_once_by_its_successor(
    root: Controller, zone: Controller
) -> None:
    await take_over(root)
    for number in range(3):
        await write_policy(zone, f"late-{number}", later_ms=100)
    await root.receive_from(zone)
    # Each batch is one commit here, and the suppressed count may be flushed between any two.
    await until(lambda: sum(r.suppressed_count for r in root.audited("superseded.write")) == 3, "all")
    await zone.receive_from(root)
    records = zone.audited("superseded.write")
    assert sum(record.suppressed_count for record in records) == 3
    for record in records:
        assert record.principal == f"controller:{root.name}"
        assert record.outcome == audit_pb2.AUDIT_OUTCOME_OBSERVED
        assert record.details["controller"] == zone.name
        assert record.resource == "domains/edge-zone-a1"


async def test_pending_audit_entries_are_written_once_after_a_restart(root: Controller, zone: Controller) -> None:
    await take_over(root)
    await write_policy(zone, "late", later_ms=100)
    await root.receive_from(zone)
    await root.stop()
    await root.start()
    await until(lambda: root.audited("superseded.write"), "the audit")
    await root.stop()
    await root.start()
    conflict_free = Key("edge-zone-a1", "policies/other", aspects.POLICY)
    await root.write(conflict_free, policy_pb2.PolicySpec())
    assert sum(r.suppressed_count for r in root.audited("superseded.write")) == 1


async def test_a_quarantined_batch_is_audited_with_its_reason(root: Controller, zone: Controller) -> None:
    await write_policy(zone, "true")
    offset = zone.state.next_offset - 1
    [commit] = await zone.replica.read_commits(offset, 1)
    forged = event_pb2.EventBatch()
    forged.CopyFrom(commit.batches[0])
    forged.signature.value = bytes(64)
    await root.submit(lambda p: p.receive(zone.name, forged))
    [record] = await until(lambda: root.audited("batch.quarantined"), "the audit")
    assert record.reason == "BATCH_SIGNATURE_INVALID"
    assert record.source == f"controller:{zone.name}"
    stream = StreamId("edge-zone-a1", Origin(zone.name, "1"), Lane.CONTROL)
    assert root.state.received(stream) == 0


async def test_a_conflict_found_after_a_restart_is_still_recorded(
    federation: UnlinkedFederation, root: Controller, zone: Controller
) -> None:
    await write_policy(root, "from-above")
    await write_policy(zone, "from-zone")
    await root.receive_from(zone)
    [conflict_id] = root.state.conflicts.unrecorded
    await zone.stop()
    await zone.start()
    await zone.receive_from(root)
    await until(lambda: conflict_id in zone.state.conflicts.recorded, "the record")
    assert conflict_id not in root.state.conflicts.recorded
    await root.receive_from(zone)
    assert conflict_id in root.state.conflicts.recorded
    assert not root.state.conflicts.unrecorded


async def test_master_stops_recording_conflicts_during_a_transfer(root: Controller, zone: Controller) -> None:
    request = domain_pb2.TransferAuthorityRequest(domain="edge-zone-a1", to_controller=root.name)
    # The zone receives batch by batch, so the transfer must be there before the conflict is.
    await root.api.transfer_authority(request, as_caller())
    await write_policy(root, "from-above")
    await write_policy(zone, "from-zone")
    await zone.receive_from(root)
    await until(lambda: zone.audited("authority.released"), "the release")
    assert not zone.state.conflicts.recorded
    await root.receive_from(zone)
    await until(lambda: root.state.conflicts.recorded, "the record by the new master")
    [(key, write)] = root.state.conflicts.recorded.values()
    assert (key, write.origin.controller) == (POLICY, root.name)
