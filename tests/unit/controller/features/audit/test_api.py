import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import aclosing, closing
from pathlib import Path
from typing import Any

import pytest

from controller.errors.exceptions import ServiceError
from controller.eventlog.encoding import CHECKSUM_BYTES, decode_head, encode_commit, encode_head
from controller.eventlog.port import hash_after
from controller.fleet.audit.entries import write_audit
from federation.errors import InvalidWrite
from federation.events.aspects import POLICY
from federation.events.chain import chain_start, extend_chain
from federation.events.codec import stream_from_message
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2
from souverix.v1 import audit_pb2, policy_pb2, stream_pb2
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.unlinked_federation import UnlinkedFederation, run_unlinked_federation

pytestmark = pytest.mark.federation

AUDIT, LOG = "LANE_AUDIT", "LANE_UNSPECIFIED"


@pytest.fixture
async def federation(tmp_path: Path) -> AsyncIterator[UnlinkedFederation]:
    async with run_unlinked_federation(tmp_path) as federation:
        yield federation


@pytest.fixture
async def root(federation: UnlinkedFederation) -> Controller:
    return await federation.start_root()


def record(number: int, **fields: Any) -> audit_pb2.AuditRecord:
    given: dict[str, Any] = {
        "principal": "user:alice",
        "action": "test",
        "resource": f"nodes/n{number}",
        "outcome": audit_pb2.AUDIT_OUTCOME_ALLOWED,
        **fields,
    }
    return audit_pb2.AuditRecord(**given)


async def audit(at: Controller, number: int, domain: str = "global", **fields: Any) -> None:
    def decide(proposal: Proposal) -> None:
        write_audit(proposal, record(number, **fields), domain=domain)

    await at.submit(decide)


async def list_audited_resources(at: Controller, page_size: int = 0, **fields: Any) -> list[str]:
    """Resources of all entries, page by page."""
    found: list[str] = []
    token = ""
    while True:
        request = audit_pb2.ListAuditEntriesRequest(page_size=page_size, page_token=token, **fields)
        reply = await at.api.list_audit_entries(request, as_caller())
        found += [entry.record.resource for entry in reply.entries]
        token = reply.next_page_token
        if not token:
            return found


async def verify_audit(at: Controller, **fields: Any) -> list[audit_pb2.VerifyAuditResponse]:
    request = audit_pb2.VerifyAuditRequest(**fields)
    return [step async for step in at.api.verify_audit(request, as_caller())]


def faults(steps: list[audit_pb2.VerifyAuditResponse]) -> dict[str, str]:
    return {stream_pb2.Lane.Name(s.stream.stream.lane): s.stream.error for s in steps if s.stream.error}


def edit_commit(at: Controller, offset: int, change: Any) -> None:
    """Changes a stored commit behind the controller's back, and updates its checksum as an attacker would."""
    with closing(sqlite3.connect(at.log_path)) as connection, connection:
        [stored] = connection.execute("SELECT stored FROM commits WHERE log_offset = ?", (offset,)).fetchone()
        edited = encode_commit(offset, stored[:32], change(stored[32:-CHECKSUM_BYTES]))
        assert edited != stored
        connection.execute("UPDATE commits SET stored = ? WHERE log_offset = ?", (edited, offset))


async def test_entries_are_listed_newest_first_across_streams_and_pages(
    federation: UnlinkedFederation, root: Controller
) -> None:
    await audit(root, 0)
    zone = await federation.start_below(root, "edge-zone-a1-control", "edge-zone-a1")
    await audit(zone, 1, "edge-zone-a1")
    await audit(zone, 2, "edge-zone-a1")
    await root.receive_from(zone)
    await audit(root, 3)
    await audit(root, 4, "edge-zone-a1")
    expected = [f"nodes/n{n}" for n in (4, 3, 2, 1, 0)]
    for page_size in (0, 1, 2, 5):
        assert await list_audited_resources(root, page_size) == expected
    assert await list_audited_resources(root, 1, domain="edge-zone-a1") == ["nodes/n4", "nodes/n2", "nodes/n1"]


async def test_late_entries_are_ordered_by_their_timestamp(federation: UnlinkedFederation, root: Controller) -> None:
    """This happens when a restored controller refills from its peers, or a partitioned one reconnects."""
    zone = await federation.start_below(root, "edge-zone-a1-control", "edge-zone-a1")
    for number in range(0, 8, 2):
        await audit(zone, number, "edge-zone-a1")
        await root.clock.advance(seconds=0.002)  # Entries within a millisecond are unordered.
        await audit(root, number + 1)
        await root.clock.advance(seconds=0.002)
    await root.receive_from(zone)
    expected = [f"nodes/n{n}" for n in reversed(range(8))]
    for page_size in (0, 1, 3):
        assert await list_audited_resources(root, page_size) == expected
    root.state.audits.clear()
    assert await list_audited_resources(root, 3) == expected


async def test_several_entries_of_one_commit_are_listed_once_each(root: Controller) -> None:
    def decide(proposal: Proposal) -> None:
        for number in range(7):
            write_audit(proposal, record(number), domain="global")

    await root.submit(decide)
    expected = [f"nodes/n{n}" for n in reversed(range(7))]
    for page_size in (1, 3, 7):
        assert await list_audited_resources(root, page_size) == expected


async def test_concurrent_writes_do_not_duplicate_or_skip_entries(root: Controller) -> None:
    for number in range(4):
        await audit(root, number)
    request = audit_pb2.ListAuditEntriesRequest(page_size=2)
    first = await root.api.list_audit_entries(request, as_caller())
    await audit(root, 9)
    request.page_token = first.next_page_token
    second = await root.api.list_audit_entries(request, as_caller())
    assert [e.record.resource for e in second.entries] == ["nodes/n1", "nodes/n0"]
    assert second.next_page_token == ""


async def test_entries_no_longer_in_memory_are_read_from_the_log(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.eventlog.recent_commits.MAX_RECENT_COMMITS", 1)
    for number in range(6):
        await audit(root, number)
    while len(root.state.audits) > 2:
        root.state.audits.popleft()
    assert await list_audited_resources(root, 4) == [f"nodes/n{n}" for n in (5, 4, 3, 2, 1, 0)]


async def test_filters_match_exactly_and_a_long_search_continues_with_a_token(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(6):
        await audit(
            root,
            number,
            principal="user:bob" if number == 1 else "user:alice",
            outcome=1 + number % 2,
            reason="UNCONFIRMED" if number == 2 else "",
        )
    monkeypatch.setattr("controller.features.audit.api.MAX_SCANNED_ENTRIES", 2)
    assert await list_audited_resources(root, principal="user:bob") == ["nodes/n1"]
    assert await list_audited_resources(root, resource="nodes/n3") == ["nodes/n3"]
    assert await list_audited_resources(root, reason="UNCONFIRMED") == ["nodes/n2"]
    assert await list_audited_resources(root, outcome=audit_pb2.AUDIT_OUTCOME_DENIED) == [
        "nodes/n5",
        "nodes/n3",
        "nodes/n1",
    ]


async def test_invalid_or_mismatched_page_token_is_rejected(root: Controller) -> None:
    for number in range(3):
        await audit(root, number)
    request = audit_pb2.ListAuditEntriesRequest(page_size=1)
    token = (await root.api.list_audit_entries(request, as_caller())).next_page_token
    for bad in (
        audit_pb2.ListAuditEntriesRequest(page_token=token, principal="user:bob"),
        audit_pb2.ListAuditEntriesRequest(page_token="junk"),
        audit_pb2.ListAuditEntriesRequest(page_size=-1),
    ):
        with pytest.raises(InvalidWrite):
            await root.api.list_audit_entries(bad, as_caller())


async def test_a_watch_sends_entries_as_they_are_committed(federation: UnlinkedFederation, root: Controller) -> None:
    await federation.start_below(root, "edge-zone-a1-control", "edge-zone-a1")
    request = audit_pb2.WatchAuditEntriesRequest(domain="edge-zone-a1")
    async with aclosing(root.api.watch_audit_entries(request, as_caller())) as watch:
        assert not (await anext(watch)).HasField("changed")
        first = asyncio.ensure_future(anext(watch))
        await audit(root, 1)
        await audit(root, 2, "edge-zone-a1")
        entry = (await first).changed
        assert (entry.record.resource, entry.domain) == ("nodes/n2", "edge-zone-a1")
        assert entry.HasField("time")


async def test_a_follower_that_reconnects_misses_nothing(federation: UnlinkedFederation, root: Controller) -> None:
    zone = await federation.start_below(root, "edge-zone-a1-control", "edge-zone-a1")

    async def follow(request: audit_pb2.WatchAuditEntriesRequest, count: int) -> list[str]:
        """Reads a number of entries and disconnects. The request then resumes after them."""
        seen: list[str] = []
        async with aclosing(root.api.watch_audit_entries(request, as_caller())) as watch:
            async for step in watch:
                request.resume_token = step.resume_token
                if step.HasField("changed"):
                    seen.append(step.changed.record.resource)
                if len(seen) == count:
                    return seen
        raise AssertionError("the watch ended")

    request = audit_pb2.WatchAuditEntriesRequest()
    await follow(request, 0)
    for number in range(5):
        await audit(root, number)
        await audit(zone, 10 + number, "edge-zone-a1")
    assert await follow(request, 2) == ["nodes/n0", "nodes/n1"]
    await root.receive_from(zone)
    rest = await follow(request, 8)
    assert sorted(rest) == sorted(f"nodes/n{number}" for number in (2, 3, 4, *range(10, 15)))

    live = audit_pb2.WatchAuditEntriesRequest()
    async with aclosing(root.api.watch_audit_entries(live, as_caller())) as watch:
        await anext(watch)
        await audit(root, 20)
        live.resume_token = (await anext(watch)).resume_token
    await audit(root, 21)
    assert await follow(live, 1) == ["nodes/n21"]


async def test_intact_log_verifies_with_all_signatures_in_all_lanes(
    federation: UnlinkedFederation, root: Controller
) -> None:
    zone = await federation.start_below(root, "edge-zone-a1-control", "edge-zone-a1")
    for number in range(5):
        await audit(zone, number, "edge-zone-a1")
        await zone.write(Key("edge-zone-a1", "policies/p", POLICY), policy_pb2.PolicySpec(version=str(number)))
    await root.receive_from(zone)
    steps = await verify_audit(root, all_lanes=True)
    assert steps[0].progress.commits_total == root.state.next_offset
    streams = [s.stream for s in steps if s.WhichOneof("step") == "stream"]
    assert len(streams) == len(root.state.streams)
    assert all(s.intact and s.signatures and not s.error for s in streams)
    own = next(s for s in streams if s.stream.controller == zone.name and s.stream.lane == stream_pb2.LANE_AUDIT)
    assert (own.events, own.signatures) == (5, 5)
    summary = steps[-1].summary
    assert (summary.streams, summary.corrupt_streams) == (len(streams), 0)
    assert summary.head_hash == (await root.replica.log.head()).hash.hex()
    one_lane = await verify_audit(root, domain="edge-zone-a1")
    lanes = {s.stream.stream.lane for s in one_lane if s.WhichOneof("step") == "stream"}
    assert lanes == {stream_pb2.LANE_AUDIT}


@pytest.mark.parametrize("place", ["first", "middle", "last"])
async def test_modified_byte_in_the_stored_log_is_detected_and_located(root: Controller, place: str) -> None:
    for number in range(8):
        await audit(root, number, message="nothing to see here")
    end = root.state.next_offset
    offset = {"first": end - 8, "middle": end - 4, "last": end - 1}[place]
    edit_commit(root, offset, lambda b: b.replace(b"nothing to see", b"nothing to sEe"))
    steps = await verify_audit(root)
    found = faults(steps)
    assert set(found) == {AUDIT, LOG}
    assert f"(commit {offset})" in found[AUDIT]
    assert f"before offset {offset + 1} " in found[LOG]
    assert steps[-1].summary.corrupt_streams == 2


async def test_modified_byte_outside_events_is_detected_by_the_commit_chain(root: Controller) -> None:
    def rename_replica(encoded: bytes) -> bytes:
        # Edit the field, because a search for its two bytes could also match inside a random signature or hash.
        commit = event_pb2.Commit.FromString(encoded)
        commit.replica = "r2"
        return commit.SerializeToString()

    for number in range(3):
        await audit(root, number)
    edit_commit(root, root.state.next_offset - 2, rename_replica)
    steps = await verify_audit(root, all_lanes=True)
    assert set(faults(steps)) == {LOG}


async def test_forged_history_with_recomputed_hashes_is_detected_by_signatures(root: Controller) -> None:
    await audit(root, 1, message="alice did it")
    with closing(sqlite3.connect(root.log_path)) as connection, connection:
        offset = root.state.next_offset - 1
        [stored] = connection.execute("SELECT stored FROM commits WHERE log_offset = ?", (offset,)).fetchone()
        commit = event_pb2.Commit.FromString(stored[32:-CHECKSUM_BYTES])
        batch = commit.batches[-1]
        event = event_pb2.Event.FromString(batch.events[0])
        event.audit.message = "bob did it"
        batch.events[0] = event.SerializeToString()
        before = await hash_of_stream_before(root, batch)
        batch.signature.chain_hash = extend_chain(before, batch.events)
        forged = commit.SerializeToString()
        [head_bytes] = connection.execute("SELECT head FROM log").fetchone()
        head = decode_head(head_bytes)
        head = type(head)(head.next_offset, hash_after(stored[:32], forged), head.nonce)
        connection.execute(
            "UPDATE commits SET stored = ? WHERE log_offset = ?", (encode_commit(offset, stored[:32], forged), offset)
        )
        connection.execute("UPDATE log SET head = ?", (encode_head(head),))
    found = faults(await verify_audit(root))
    assert set(found) == {AUDIT}
    assert "invalid signature" in found[AUDIT]


async def hash_of_stream_before(root: Controller, batch: Any) -> bytes:
    """The chain hash of a batch's stream before the batch."""
    chain_hash = chain_start(stream_from_message(batch.stream))
    for commit in await root.replica.read_commits(0, 1 << 20):
        for other in commit.batches:
            if other.stream == batch.stream and other.first_sequence < batch.first_sequence:
                chain_hash = extend_chain(chain_hash, other.events)
    return chain_hash


async def test_removed_commits_are_detected(root: Controller) -> None:
    for number in range(4):
        await audit(root, number)
    with closing(sqlite3.connect(root.log_path)) as connection, connection:
        gone = root.state.next_offset - 2
        connection.execute("DELETE FROM commits WHERE log_offset = ?", (gone,))
    found = faults(await verify_audit(root))
    assert f"failed to read commit {gone}" in found[LOG]
    assert "could not be read from the log" in found[AUDIT]


async def test_concurrent_verifications_are_limited(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.features.audit.api.MAX_VERIFICATIONS", 1)
    request = audit_pb2.VerifyAuditRequest()
    async with aclosing(root.api.verify_audit(request, as_caller())) as running:
        await anext(running)
        with pytest.raises(ServiceError, match="too many concurrent audit verifications"):
            await verify_audit(root)
    assert (await verify_audit(root))[-1].HasField("summary")
