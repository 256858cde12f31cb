import pytest

from federation.errors import InvalidWrite
from federation.events import aspects
from federation.events.aspects import ACTUAL_STATE, AUTHORITY, NODE_SPEC
from federation.events.causality import EMPTY_CONTEXT
from federation.events.chain import MAX_OWN_BATCH_BYTES
from federation.events.clock import MAX_AHEAD_MS, HybridClock, hlc_to_ms, ms_to_hlc
from federation.events.identifiers import Dot, Key, Lane, StreamId
from federation.writes.pending_records import find_pending_timestamp_caps
from federation.writes.proposal import FULL_BATCHES, FULL_BYTES, MAX_EVENT_BYTES, Proposal
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2
from souverix.v1 import authority_pb2, node_pb2, policy_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller

POLICY = Key("region-a", "policies/p1", aspects.POLICY)
P1_DIGEST = b"8 bytes."


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    return child_controller(root, "region-a-control", "region-a")


def proposal_of(controller: MemoryController, parent_ms: int | None = None) -> Proposal:
    return Proposal(
        controller.state, controller.identity, controller.clock, controller.signer, controller.now_ms, parent_ms
    )


def put(proposal: Proposal, key: Key, body: object, request_id: str = "") -> Dot:
    digest = P1_DIGEST if request_id else b""
    return proposal.write(*key, body, principal="user:a", request_id=request_id, request_digest=digest).dot


def policy(version: str = "v1") -> policy_pb2.PolicySpec:
    return policy_pb2.PolicySpec(version=version)


def last_batch(controller: MemoryController) -> event_pb2.EventBatch:
    return controller.commits[-1].batches[-1]


# Local writes.


def test_write_context_covers_current_values_and_earlier_drafts(region: MemoryController) -> None:
    committed = region.write_policy("region-a", "v1")
    proposal = proposal_of(region)
    first = proposal.write(*POLICY, policy("v2"), principal="user:a")
    second = proposal.write(*POLICY, policy("v3"), principal="user:a")
    assert first.context == (committed.dot,)
    assert second.context == (first.dot,)
    assert proposal.winner(POLICY) is second
    assert region.state.winner(POLICY) is committed


def test_streams_in_one_commit_are_numbered_independently(region: MemoryController) -> None:
    proposal = proposal_of(region)
    node = Key("region-a", "nodes/n1", NODE_SPEC)
    dots = [put(proposal, POLICY, policy()), put(proposal, node, node_pb2.NodeSpec()), put(proposal, POLICY, policy())]
    assert [dot.sequence for dot in dots] == [1, 1, 2]


def test_event_carries_term_principal_request_and_report(region: MemoryController) -> None:
    proposal = proposal_of(region)
    write = proposal.write(
        "region-a",
        "nodes/n1",
        ACTUAL_STATE,
        node_pb2.ActualState(),
        principal="node:n1",
        request_id="r1",
        unconfirmed=True,
        report=("agent-1", 7, 0),
    )
    event = write.event()
    assert (list(event.term), event.principal, event.request_id) == ([1, 1], "node:n1", "r1")
    assert (event.report_source, event.report_sequence, event.unconfirmed) == ("agent-1", 7, True)


def test_write_lists_the_siblings_that_it_resolves(root: MemoryController, region: MemoryController) -> None:
    one = root.write_policy("region-a", "v1")
    other = region.write_policy("region-a", "v2")
    region.receive_from(root)
    write = region.write_policy("region-a", "v3")
    assert set(write.resolves) == {one.dot, other.dot}
    assert region.state.siblings(POLICY) == (write,)


def test_moved_event_keeps_its_timestamp_and_is_concurrent_with_unobserved_values(region: MemoryController) -> None:
    first = region.write_policy("region-a", "v1", hlc=5, context=EMPTY_CONTEXT)
    second = region.write_policy("region-a", "v2", hlc=6, context=EMPTY_CONTEXT)
    assert (first.hlc, second.hlc) == (5, 6)
    assert set(region.state.siblings(POLICY)) == {first, second}
    assert second.resolves == ()


def test_overlay_shows_siblings_created_by_moved_events(region: MemoryController) -> None:
    proposal = proposal_of(region)
    for version in ("v1", "v2"):
        proposal.write(*POLICY, policy(version), principal="user:a", context=EMPTY_CONTEXT)
    assert len(proposal.siblings(POLICY)) == 2


def test_oversized_event_is_rejected_without_side_effects(region: MemoryController) -> None:
    proposal = proposal_of(region)
    with pytest.raises(InvalidWrite, match="too large"):
        put(proposal, POLICY, policy("x" * MAX_EVENT_BYTES))
    assert proposal.is_empty
    assert put(proposal, POLICY, policy()).sequence == 1


def test_request_is_recognized_within_and_after_its_commit(region: MemoryController) -> None:
    proposal = proposal_of(region)
    put(proposal, POLICY, policy(), "r1")
    assert proposal.earlier_request("user:a", "r1") == P1_DIGEST
    assert proposal.earlier_request("user:b", "r1") is None
    region.submit(lambda p: put(p, POLICY, policy(), "r1"))
    assert proposal_of(region).earlier_request("user:a", "r1") == P1_DIGEST
    assert proposal_of(region).earlier_request("user:a", "") is None


# Reverting.


def test_reverting_drops_every_draft_since_the_mark_in_every_stream(region: MemoryController) -> None:
    node = Key("region-a", "nodes/n1", NODE_SPEC)
    proposal = proposal_of(region)
    start = proposal.mark()
    kept = proposal.write(*POLICY, policy("kept"), principal="user:a", request_id="r0")
    mark = proposal.mark()
    for request in ("r1", "r1", "r2"):
        put(proposal, POLICY, policy("dropped"), request)
        put(proposal, node, node_pb2.NodeSpec(), request)
    proposal.revert(mark)

    assert proposal.mark() == mark
    assert [w for _, w in proposal.drafts_since(start)] == [kept]
    assert proposal.winner(POLICY) is kept
    assert proposal.winner(node) is None
    assert proposal.earlier_request("user:a", "r1") is None
    assert proposal.earlier_request("user:a", "r0") is not None
    assert put(proposal, POLICY, policy()).sequence == 2
    assert put(proposal, node, node_pb2.NodeSpec()).sequence == 1


def test_reverting_a_later_draft_of_a_request_does_not_forget_the_request(region: MemoryController) -> None:
    proposal = proposal_of(region)
    put(proposal, POLICY, policy(), "r1")
    mark = proposal.mark()
    put(proposal, Key("region-a", "policies/p2", aspects.POLICY), policy(), "r1")
    proposal.revert(mark)
    assert proposal.earlier_request("user:a", "r1") == P1_DIGEST


def test_drafts_left_after_reverting_form_a_valid_commit(root: MemoryController, region: MemoryController) -> None:
    def decide(proposal: Proposal) -> None:
        put(proposal, POLICY, policy("v1"))
        mark = proposal.mark()
        put(proposal, POLICY, policy("dropped"))
        proposal.revert(mark)
        put(proposal, POLICY, policy("v2"))

    region.submit(decide)
    root.receive_from(region)
    winner = root.state.winner(POLICY)
    assert winner is not None
    assert (winner.body().version, winner.sequence) == ("v2", 2)


def test_reverting_also_drops_received_and_rejected_batches(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    good = last_batch(region)
    bad = event_pb2.EventBatch()
    bad.CopyFrom(good)
    bad.signature.chain_hash = bytes(32)
    proposal = proposal_of(root)
    mark = proposal.mark()
    assert proposal.receive("x", bad) is ReceiveResult.QUARANTINED
    assert proposal.receive("x", good) is ReceiveResult.ACCEPTED

    proposal.revert(mark)

    assert proposal.is_empty
    assert proposal.mark() == mark
    assert proposal.receive("x", good) is ReceiveResult.ACCEPTED


def test_reverting_a_grant_lets_the_proposal_accept_more_writes(root: MemoryController) -> None:
    proposal = proposal_of(root)
    mark = proposal.mark()
    record = authority_pb2.AuthorityRecord(domain="region-b", parent=ROOT)
    put(proposal, Key("region-b", "domains/region-b", AUTHORITY), record)
    assert proposal.is_full
    proposal.revert(mark)
    assert not proposal.is_full


# Limits.


def test_proposal_is_full_before_a_commit_would_be_too_large(region: MemoryController) -> None:
    proposal = proposal_of(region)
    while not proposal.is_full:
        put(proposal, POLICY, policy("x" * 60_000))
    assert FULL_BYTES <= proposal.size < FULL_BYTES + 61_000
    assert len(proposal.build(bytes(16), "r1", 1).data) <= proposal.size


def test_proposal_is_full_after_many_small_received_batches(root: MemoryController, region: MemoryController) -> None:
    proposal = proposal_of(root)
    for _ in range(FULL_BATCHES):
        assert not proposal.is_full
        region.submit(lambda draft: put(draft, POLICY, policy("x")))
        assert proposal.receive(region.name, region.commits[-1].batches[0]) is ReceiveResult.ACCEPTED
    assert proposal.is_full
    assert proposal.size < FULL_BYTES


def test_size_estimate_is_an_upper_bound_for_small_events_in_many_streams(region: MemoryController) -> None:
    proposal = proposal_of(region)
    for number in range(50):
        put(proposal, Key(f"domain-{number}", "policies/p1", aspects.POLICY), policy(""))
    built = proposal.build(bytes(16), "replica-1", 2**60)
    assert len(built.data) <= proposal.size + 100


def test_local_batches_are_split_to_fit_peer_limits(root: MemoryController, region: MemoryController) -> None:
    region.submit(lambda p: [put(p, POLICY, policy("x" * 90_000)) for _ in range(7)])
    batches = list(region.commits[-1].batches)
    assert [len(batch.events) for batch in batches] == [2, 2, 2, 1]
    assert all(sum(map(len, batch.events)) <= MAX_OWN_BATCH_BYTES for batch in batches)
    root.receive_from(region)
    assert root.state.received(StreamId("region-a", region.identity.origin, Lane.CONTROL)) == 7
    assert dict(region.replayed().table.items()) == dict(region.state.table.items())


# Clocks.


def test_clock_follows_plausible_timestamps(root: MemoryController, region: MemoryController) -> None:
    region.now_ms += MAX_AHEAD_MS
    seen = region.write_policy("region-a", "v1")
    root.receive_from(region)
    assert root.clock.last >= seen.hlc
    assert not [key for key, _ in root.state.table.items() if key.aspect == "timestamp_cap"]


def test_upstream_controller_caps_future_timestamps(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "in time")
    region.now_ms += MAX_AHEAD_MS + 60_000
    region.write_policy("region-a", "ahead")

    root.receive_from(region)

    [key] = [key for key, _ in root.state.table.items() if key.aspect == "timestamp_cap"]
    winner = root.state.winner(key)
    assert winner is not None
    record = winner.body()
    assert key.domain == "region-a"
    assert (record.controller, record.first_sequence, record.last_sequence) == (region.name, 2, 2)
    assert record.received_hlc <= ms_to_hlc(root.now_ms + MAX_AHEAD_MS)
    assert root.clock.last <= ms_to_hlc(root.now_ms + MAX_AHEAD_MS)


def test_timestamps_follow_the_connected_parents_clock_and_need_no_cap(
    root: MemoryController, region: MemoryController
) -> None:
    region.now_ms += 60_000
    for parent_ms in (root.now_ms, root.now_ms + 1):
        proposal = proposal_of(region, parent_ms)
        put(proposal, POLICY, policy("v1"))
        built = proposal.build(bytes(16), "r1", 1)
        region.state.apply(built.commit.offset, built.commit, built.prepared)
        region.commits.append(built.commit)
        assert built.commit.time_ms == region.now_ms
    root.receive_from(region)
    assert not [key for key, _ in root.state.table.items() if key.aspect == "timestamp_cap"]


DAY_MS = 86_400_000


def came_about(controller: MemoryController, latest_ms: int | None) -> int:
    """Returns the number of timestamp caps that a controller writes at the given clock readings."""

    def write(proposal: Proposal) -> int:
        due = find_pending_timestamp_caps(controller.state, controller.identity.domain, latest_ms)
        for key, record in due:
            proposal.write(*key, record, principal="controller:test")
        return len(due)

    return controller.submit(write)


def test_write_dated_a_day_ahead_does_not_win_once_the_clock_is_corrected(
    root: MemoryController, region: MemoryController
) -> None:
    """This also holds for the root, which has no parent."""
    for fast, other in ((region, root), (root, region)):
        key = Key("region-a", f"policies/{fast.name}", aspects.POLICY)
        fast.now_ms += DAY_MS
        fast.write_policy("region-a", "fast", subject=key.subject)
        fast.now_ms -= DAY_MS - 1_000
        fast.write_policy("region-a", "other", subject="policies/other")
        assert came_about(fast, None) == 0
        assert came_about(fast, fast.now_ms) == 1
        assert came_about(fast, fast.now_ms) == 0
        other.now_ms = fast.now_ms + 1_000
        later = other.write_policy("region-a", "later", subject=key.subject)
        fast.now_ms = other.now_ms = other.now_ms + 60_000
        root.receive_from(region)
        region.receive_from(root)
        for state in (root.state, region.state, root.replayed(), region.replayed()):
            assert state.winner(key) == later


def test_write_dated_a_day_ahead_is_capped_if_the_parents_clock_is_corrected_first(region: MemoryController) -> None:
    true_ms = region.now_ms
    region.now_ms += DAY_MS
    fast = region.write_policy("region-a", "fast")

    # The HLC steps back with the parent's clock, so it does not step back again with the region's.
    proposal = proposal_of(region, parent_ms=true_ms)
    put(proposal, POLICY._replace(subject="policies/other"), policy())
    built = proposal.build(bytes(16), "r1", 1)
    region.state.apply(built.commit.offset, built.commit, built.prepared)
    region.commits.append(built.commit)
    region.now_ms = true_ms + 1_000
    came_about(region, region.now_ms)

    for state in (region.state, region.replayed()):
        assert hlc_to_ms(state.effective_hlc(POLICY, fast)) <= true_ms + MAX_AHEAD_MS


def test_timestamps_are_correct_after_a_clock_correction_and_a_restart(region: MemoryController) -> None:
    region.now_ms += DAY_MS
    region.write_policy("region-a", "fast")
    region.now_ms -= DAY_MS
    region.clock = HybridClock(region.replayed().clock)
    after = region.write_policy("region-a", "right")
    assert hlc_to_ms(after.hlc) <= region.now_ms + MAX_AHEAD_MS


def test_temporarily_slow_clock_does_not_demote_earlier_writes(region: MemoryController) -> None:
    honest = region.write_policy("region-a", "honest")
    true_ms = region.now_ms
    region.now_ms -= 10 * DAY_MS
    region.write_policy("region-a", "slow", subject="policies/other")
    assert came_about(region, None) == 0
    assert came_about(region, true_ms) == 0
    region.now_ms = true_ms + 1_000
    region.write_policy("region-a", "right again", subject="policies/other")
    assert came_about(region, region.now_ms) == 0
    assert region.state.effective_hlc(POLICY, honest) == honest.hlc


def test_downstream_controller_does_not_cap_future_timestamps(root: MemoryController, region: MemoryController) -> None:
    root.now_ms += 60_000
    root.write_policy(ROOT, "ahead")
    region.receive_from(root)
    assert not [key for key, _ in region.state.table.items() if key.aspect == "timestamp_cap"]
