from controller.fleet.pending_audit import BATCH_QUARANTINED, MAX_GROUPS, PendingAudit
from federation.events.aspects import AUDIT
from federation.events.codec import Write
from federation.events.identifiers import Lane, Origin, StreamId
from federation.state.applied import AppliedCommit
from federation.state.state import AuditItem
from souverix.internal.v1 import event_pb2
from souverix.v1 import audit_pb2
from tests.support.fakes.memory_controller import root_controller


def stream_of(number: int) -> StreamId:
    return StreamId(f"d{number}", Origin("stranger", "1"), Lane.STATE)


def audit_item(controller: str, record: audit_pb2.AuditRecord) -> AuditItem:
    origin = Origin(controller, "1")
    raw = event_pb2.Event(audit=record).SerializeToString()
    write = Write(origin, 1, 0, "audit/x", AUDIT, (), (), "", "", False, (), raw)
    return AuditItem(StreamId("global", origin, Lane.AUDIT), write.sequence, write.raw)


def test_events_are_pending_until_the_local_audit_entry_is_applied() -> None:
    state = root_controller().state
    records = PendingAudit(state)
    records.record_commit(AppliedCommit(1, quarantined=[(stream_of(1), "BATCH_SIGNATURE_INVALID")] * 3))
    [record] = records.records(10)
    assert (record.suppressed_count, record.action) == (3, BATCH_QUARANTINED)

    records.record_commit(AppliedCommit(2, audits=[audit_item("someone-else", record)]))
    assert records.records(10) == [record]
    late = AppliedCommit(3, quarantined=[(stream_of(1), "BATCH_SIGNATURE_INVALID")])
    late.audits.append(audit_item(state.controller, record))
    records.record_commit(late)
    assert [r.suppressed_count for r in records.records(10)] == [1]


def test_streams_beyond_the_limit_share_one_counter() -> None:
    records = PendingAudit(root_controller().state)
    for number in range(MAX_GROUPS + 50):
        records.record_commit(AppliedCommit(number, quarantined=[(stream_of(number), "CHAIN_MISMATCH")]))
    assert len(records.unaudited) == MAX_GROUPS + 1
    rest = records.records(MAX_GROUPS + 1)[-1]
    assert (rest.reason, rest.suppressed_count) == ("MANY_STREAMS", 50)


def test_pending_counts_survive_a_restart() -> None:
    records = PendingAudit(root_controller().state)
    records.record_commit(AppliedCommit(1, quarantined=[(stream_of(1), "BATCH_SIGNATURE_INVALID")] * 3))
    again = PendingAudit(root_controller().state)
    again.restore(records.serialize())
    assert again.unaudited == records.unaudited
    assert again.records(10) == records.records(10)
