from functools import partial

import pytest

from controller.pki.signing import Ed25519Signer
from federation.errors import CorruptLog
from federation.events import aspects
from federation.events.aspects import AUTHORITY, NODE_SPEC
from federation.events.clock import ms_to_hlc
from federation.events.codec import ASPECTS
from federation.events.identifiers import Dot, Identity, Key, Lane, Origin, StreamId
from federation.rules.evidence import MAX_EVIDENCE_PER_STREAM
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from federation.writes.transfers import authority_key, find_missing_transfer, plan_transfer
from souverix.internal.v1 import event_pb2
from souverix.v1 import authority_pb2, node_pb2, policy_pb2
from tests.support.fakes.memory_controller import ROOT, START_MS, MemoryController, child_controller, root_controller

POLICY = Key("region-a", "policies/p1", aspects.POLICY)


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    return child_controller(root, "region-a-control", "region-a")


def batches_of(controller: MemoryController) -> list[event_pb2.EventBatch]:
    return [batch for commit in controller.commits for batch in commit.batches]


def receive(proposal: Proposal, batch: event_pb2.EventBatch) -> ReceiveResult:
    return proposal.receive("a peer", batch)


def records(state: FederationState) -> object:
    return (
        dict(state.table.items()),
        state.streams.keys(),
        {s: (h.received, h.chain_hash, h.applied) for s, h in state.streams.items()},
        state.authority.records,
        state.conflicts.unrecorded.keys(),
        state.conflicts.recorded,
        state.conflicts.open_keys,
        [
            (digest, state.requests.unpack(packed))
            for digest, packed in state.requests.newest_entries(len(state.requests))
        ],
        list(state.audits),
        state.next_offset,
        state.clock,
        list(state.control_offsets),
        state.table.subjects,
        state.domains_of_subject,
    )


# The log.


def test_replaying_the_log_reproduces_the_state(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1", request_id="r1")
    root.write_policy("region-a", "v2", unconfirmed=True)
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    zone.now_ms += 3_600_000
    zone.write_policy("edge-a1", "v3")
    region.receive_from(zone)
    root.receive_from(region)
    region.receive_from(root)
    region.write_policy("region-a", "v4")

    for controller in (root, region, zone):
        assert records(controller.replayed()) == records(controller.state)


def test_commit_out_of_order_is_a_corrupt_log(root: MemoryController) -> None:
    with pytest.raises(CorruptLog, match="expected commit 1, got commit 0"):
        root.state.apply(0, root.commits[0])


def test_commit_with_a_gap_in_a_stream_is_a_corrupt_log(root: MemoryController) -> None:
    root.write_policy(ROOT, "v1")
    commit = event_pb2.Commit()
    commit.CopyFrom(root.commits[-1])
    commit.offset += 1
    commit.batches[0].first_sequence += 5
    with pytest.raises(CorruptLog, match="expected event"):
        root.state.apply(commit.offset, commit)


def test_peer_timestamp_does_not_advance_the_next_writers_starting_clock(
    root: MemoryController, region: MemoryController
) -> None:
    region.now_ms += 365 * 24 * 3_600_000
    region.write_policy("region-a", "v1")

    root.receive_from(region)

    assert root.state.winner(POLICY) is not None
    assert root.state.clock < ms_to_hlc(START_MS + 1_000)
    assert root.replayed().clock == root.state.clock


# Taking effect.


def test_stream_waits_for_its_dependencies_and_then_applies_automatically(
    root: MemoryController, region: MemoryController
) -> None:
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    zone.write_policy("edge-a1", "v1")
    stranger = MemoryController("observer", ROOT, root.root_signer)
    key = Key("edge-a1", "policies/p1", aspects.POLICY)

    for batch in batches_of(zone)[-1:]:
        stranger.receive("edge-a1-control", batch)
    stream = StreamId("edge-a1", zone.identity.origin, Lane.CONTROL)
    assert stranger.state.winner(key) is None
    assert stranger.state.received(stream) == 1
    assert stranger.state.streams[stream].waiting_reason == "KEY_UNKNOWN"

    stranger.receive_from(region)
    stranger.receive_from(root)

    stream_state = stranger.state.streams[stream]
    assert (stream_state.applied, len(stream_state.waiting), stream_state.waiting_reason) == (1, 0, "")
    winner = stranger.state.winner(key)
    assert winner is not None
    assert winner.body().version == "v1"


def test_table_is_independent_of_record_order(root: MemoryController, region: MemoryController) -> None:
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    zone.write_policy("edge-a1", "v1")
    zone.write_policy("edge-a1", "v2")
    sources = (root, region, zone)
    tables = []
    for turn in range(len(sources)):
        stranger = MemoryController("observer", ROOT, root.root_signer)
        for source in (*sources[turn:], *sources[:turn]):
            stranger.receive_from(source)
        assert not any(stream_state.waiting for stream_state in stranger.state.streams.values())
        assert records(stranger.replayed()) == records(stranger.state)
        tables.append(dict(stranger.state.table.items()))
    assert tables[0] == tables[1] == tables[2]


def test_pending_batch_with_several_grants_is_applied_once(root: MemoryController, region: MemoryController) -> None:
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    stranger = MemoryController("observer", ROOT, root.root_signer)
    declaration = StreamId("edge-a1", region.identity.origin, Lane.CONTROL)
    in_domain = [r for r in batches_of(region) if r.stream.domain == "edge-a1"]

    for batch in in_domain:
        stranger.receive("region-a-control", batch)
    assert stranger.state.streams[declaration].waiting_reason == "KEY_UNKNOWN"
    stranger.receive_from(root)

    stream_state = stranger.state.streams[declaration]
    assert (stream_state.applied, stream_state.received, len(stream_state.waiting)) == (4, 4, 0)
    assert stranger.state.authority.get_path("edge-a1") == (ROOT, "region-a", "edge-a1")
    assert stranger.state.keys.has_key(zone.name, zone.signer.key_id)


def test_batch_stops_at_a_blocked_event_and_resumes_from_there(
    root: MemoryController, region: MemoryController
) -> None:
    """One batch under an unknown term: the first policy is applied, and the authority record blocks the second."""

    def renew(master: MemoryController, domain: str) -> None:
        record = authority_pb2.AuthorityRecord()
        record.CopyFrom(master.state.authority.records[domain])
        record.term = 2
        master.submit(lambda p: p.write(domain, f"domains/{domain}", AUTHORITY, record, principal="x"))

    def get_version() -> str:
        return str(POLICY._replace(domain="edge-a1").require(observer.state).version)

    child_controller(region, "edge-a1-control", "edge-a1")
    observer = MemoryController("observer", ROOT, root.root_signer)
    observer.receive_from(region)
    renew(root, "region-a")
    region.receive_from(root)
    region.write_policy("edge-a1", "v1")
    renew(region, "edge-a1")
    region.write_policy("edge-a1", "v2")
    batches = list(batches_of(region))[-3:]
    joined = event_pb2.EventBatch(
        stream=batches[0].stream,
        first_sequence=batches[0].first_sequence,
        events=[event for batch in batches for event in batch.events],
        signature=batches[-1].signature,
    )

    observer.receive(region.name, joined)

    stream = StreamId("edge-a1", region.identity.origin, Lane.CONTROL)
    stream_state = observer.state.streams[stream]
    assert (stream_state.received - stream_state.applied, stream_state.waiting_reason) == (2, "TERM_UNKNOWN")
    assert get_version() == "v1"
    assert find_missing_transfer(observer.state, stream) == observer.state.authority.records["region-a"]

    observer.receive_from(root)

    assert (stream_state.applied, len(stream_state.waiting)) == (stream_state.received, 0)
    assert get_version() == "v2"
    assert records(observer.replayed()) == records(observer.state)


def test_a_repeated_transfer_unblocks_the_grant_that_precedes_it_in_its_stream(
    root: MemoryController, region: MemoryController
) -> None:
    def transfer(writer: MemoryController) -> None:
        record = plan_transfer(writer.state, writer.name, "zone", writer.name, force=True, reason="test")
        writer.submit(lambda p: p.write(*authority_key("zone"), record, principal="user:test"))

    zone = MemoryController("zone-control", "zone", root.root_signer)
    root.declare("zone", "region-a", zone)
    region.receive_from(root)
    transfer(region)
    root.receive_from(region)
    root.grant_next_key(zone, Ed25519Signer.generate())
    root.revoke_controller(region.name, {})
    zone.receive_from(root)
    stream = StreamId("zone", root.identity.origin, Lane.CONTROL)
    assert zone.state.streams[stream].waiting_reason == "TERM_UNKNOWN"

    transfer(root)
    zone.receive_from(root)

    assert stream not in zone.state.blocked
    assert zone.state.authority.records["zone"] == root.state.authority.records["zone"]
    assert records(zone.replayed()) == records(zone.state)


def test_quarantining_a_stream_does_not_affect_others(root: MemoryController, region: MemoryController) -> None:
    region.write_policy(ROOT, "forbidden")
    region.write_policy("region-a", "v1")

    root.receive_from(region)

    bad = root.state.streams[StreamId(ROOT, region.identity.origin, Lane.CONTROL)]
    assert (bad.quarantine_reason, bad.received, bad.applied) == ("OUT_OF_SCOPE", 1, 0)
    assert len(bad.waiting) == 1
    assert root.state.winner(Key(ROOT, "policies/p1", aspects.POLICY)) is None
    assert root.state.winner(POLICY) is not None


def test_later_batches_of_a_quarantined_stream_are_kept_without_effect(
    root: MemoryController, region: MemoryController
) -> None:
    region.write_policy(ROOT, "forbidden")
    region.write_policy(ROOT, "again", subject="policies/p2")

    root.receive_from(region)

    bad = root.state.streams[StreamId(ROOT, region.identity.origin, Lane.CONTROL)]
    assert (bad.received, bad.applied, len(bad.waiting)) == (2, 0, 2)


def test_evidence_of_rejected_batches_is_limited(root: MemoryController, region: MemoryController) -> None:
    for number in range(MAX_EVIDENCE_PER_STREAM + 3):
        region.write_policy("region-a", f"v{number}")
    for batch in batches_of(region)[-MAX_EVIDENCE_PER_STREAM - 2 :]:
        forged = event_pb2.EventBatch()
        forged.CopyFrom(batch)
        forged.first_sequence = forged.signature.sequence = 1
        for _ in range(2):
            assert root.submit(partial(receive, batch=forged)) is ReceiveResult.QUARANTINED

    kept = [q for commit in root.commits for q in commit.quarantined]
    assert len(kept) == MAX_EVIDENCE_PER_STREAM
    assert len({q.batch.signature.chain_hash for q in kept}) == len(kept)


# State queries.


def test_request_is_cached_with_its_first_write(region: MemoryController) -> None:
    def decide(proposal: Proposal) -> None:
        for aspect, body in (
            ("node_spec", node_pb2.NodeSpec(display_name="x")),
            ("desired_state", node_pb2.DesiredState()),
        ):
            proposal.write("region-a", "nodes/n1", ASPECTS[aspect], body, principal="user:a", request_id="r1")

    region.submit(decide)
    outcome = region.state.requests.get(("user:a", "r1"))
    assert outcome is not None
    assert (outcome.subject, outcome.aspect, outcome.sequence) == ("nodes/n1", "node_spec", 1)
    assert outcome.offset == region.commits[-1].offset
    stream = StreamId("region-a", region.identity.origin, Lane.STATE)
    assert region.state.get_positions(outcome.stream, outcome.offset) == ((stream, 2),)


def test_subjects_are_listed_by_domain_and_kind(region: MemoryController) -> None:
    region.write_policy("region-a", "v1", subject="policies/p2")
    region.write_policy("region-a", "v1")
    assert list(region.state.iter_subjects("region-a", "policies")) == ["policies/p2", "policies/p1"]
    assert list(region.state.iter_subjects("region-b", "policies")) == []


def test_commits_with_control_batches_are_found_by_offset(region: MemoryController) -> None:
    before = list(region.state.control_offsets)
    region.submit(lambda p: p.write("region-a", "nodes/n1", NODE_SPEC, node_pb2.NodeSpec(), principal="user:a"))
    region.write_policy("region-a", "v1")
    assert list(region.state.control_offsets) == [*before, region.commits[-1].offset]


def test_timestamp_cap_recomputes_the_winner(root: MemoryController, region: MemoryController) -> None:
    """There are two unconfirmed writers. One's clock is a day ahead, and its parent caps its timestamps."""
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    key = Key("edge-a1", "policies/p1", aspects.POLICY)
    zone.now_ms += 24 * 3_600_000
    zone.write_policy("edge-a1", "from the future")
    region.now_ms += 60_000
    region.write_policy("edge-a1", "in time")
    by_hlc = sorted([region.state.winner(key), zone.state.winner(key)], key=lambda w: w.hlc)
    assert by_hlc[1] is zone.state.winner(key)
    region.now_ms += 60_000

    region.receive_from(zone)
    zone.receive_from(region)

    effective = [region.state.effective_hlc(key, w) for w in region.state.siblings(key)]
    assert max(effective) < ms_to_hlc(START_MS + 200_000)
    assert {w.dot for w in region.state.siblings(key)} == {w.dot for w in zone.state.siblings(key)}
    for write in region.state.siblings(key):
        assert region.state.rank(key, write) == zone.state.rank(key, write)


def test_only_late_writes_of_a_superseded_master_are_reported(root: MemoryController, region: MemoryController) -> None:
    def list_notices(controller: MemoryController) -> list[str]:
        assert controller.last_applied is not None
        return [write.body().version for _, write in controller.last_applied.superseded]

    region.write_policy("region-a", "in time")
    early = batches_of(region)[-1]
    root.now_ms += 1000
    forced = authority_pb2.AuthorityRecord()
    forced.CopyFrom(root.state.authority.records["region-a"])
    forced.master_of_record, forced.term = root.name, 2
    del forced.since[:]
    forced.since.extend([1, 2])
    root.submit(lambda p: p.write("region-a", "domains/region-a", AUTHORITY, forced, principal="x"))
    region.now_ms += 2000
    region.write_policy("region-a", "late")
    late = batches_of(region)[-1]

    root.receive(region.name, early)
    assert list_notices(root) == []
    root.receive(region.name, late)
    assert list_notices(root) == ["late"]
    winner = root.state.winner(POLICY)
    assert winner is not None
    assert winner.body().version == "late"

    root.write_policy("region-a", "of the new master", context=())
    winner = root.state.winner(POLICY)
    assert winner is not None
    assert winner.body().version == "of the new master"


def test_local_incarnation_is_the_highest_one_written(region: MemoryController) -> None:
    assert region.state.get_own_incarnation() == "1"
    region.identity = Identity(region.name, "region-a", "1-3")
    region.write_policy("region-a", "v1")
    assert region.state.get_own_incarnation() == "1-3"


def test_sibling_dots_match_their_streams(region: MemoryController) -> None:
    write = region.write_policy("region-a", "v1")
    assert write.dot == Dot(Origin("region-a-control", "1"), 1)
    assert region.state.siblings(POLICY) == (write,)
    assert isinstance(write.body(), policy_pb2.PolicySpec)
