from federation.events.aspects import AUDIT, NODE_SPEC
from federation.events.codec import stream_from_message
from federation.events.identifiers import Lane, StreamId
from federation.sync.comparison import POSITIONS_PER_FRAME, LogComparison
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller


def compare_both_logs(one: MemoryController, other: MemoryController) -> LogComparison:
    """Returns the first controller's log comparison, after it has received the second one's digests."""
    mine, theirs = LogComparison(one.state.streams.copy), LogComparison(other.state.streams.copy)
    mine.digests()
    for page in theirs.digests():
        mine.add_peer_digests(page)
    return mine


def positions(comparison: LogComparison) -> dict[StreamId, int]:
    return {stream_from_message(p.stream): p.sequence for page in comparison.positions() for p in page.positions}


def test_identical_domains_need_no_positions() -> None:
    root = root_controller()
    region = child_controller(root, "region-a-control", "region-a")
    comparison = compare_both_logs(root, region)
    assert positions(comparison) == {}
    assert comparison.equal_positions() == {s: h.received for s, h in root.state.streams.items()}


def test_differing_domains_send_positions_per_stream() -> None:
    root = root_controller()
    region = child_controller(root, "region-a-control", "region-a")
    region.write_policy("region-a", "v1")
    comparison = compare_both_logs(region, root)
    declaration = StreamId("region-a", root.identity.origin, Lane.CONTROL)
    own = StreamId("region-a", region.identity.origin, Lane.CONTROL)
    assert positions(comparison) == {declaration: 4, own: 1}
    assert {s.domain for s in comparison.equal_positions()} == {ROOT}


def test_same_sequences_with_different_history_are_not_equal() -> None:
    root = root_controller()
    one = child_controller(root, "region-a-control", "region-a")
    other = MemoryController("region-a-control", "region-a", root.root_signer)
    other.signer = one.signer
    other.receive_from(root)
    one.write_policy("region-a", "v1")
    other.write_policy("region-a", "v2")
    assert "region-a" not in {s.domain for s in compare_both_logs(one, other).equal_positions()}


def test_audit_streams_are_always_in_positions_and_never_in_digests() -> None:
    root = root_controller()
    region = child_controller(root, "region-a-control", "region-a")
    root.submit(lambda p: p.write(ROOT, "audit/x", AUDIT, audit_pb2.AuditRecord(), principal="a"))
    assert {s.lane for s in positions(compare_both_logs(root, region))} == {Lane.AUDIT}


def test_unshared_domains_are_omitted() -> None:
    root = root_controller()
    child_controller(root, "region-a-control", "region-a")
    child_controller(root, "region-b-control", "region-b")
    scope = LinkScope(root.state, ROOT, root.name, PeerRole.CHILD, "region-b-control", "region-b")
    comparison = LogComparison(scope.get_shared_streams)
    [page] = comparison.digests()
    assert [d.domain for d in page.digests] == [ROOT, "region-b"]
    assert {s.domain for s in positions(comparison)} == {ROOT, "region-b"}


def test_equality_refers_to_the_digest_snapshot_even_if_the_log_grows() -> None:
    root = root_controller()
    region = child_controller(root, "region-a-control", "region-a")
    mine = LogComparison(root.state.streams.copy)
    mine.digests()
    root.write_policy(ROOT, "newer")
    for page in LogComparison(region.state.streams.copy).digests():
        mine.add_peer_digests(page)
    assert mine.equal_positions()[StreamId(ROOT, root.identity.origin, Lane.CONTROL)] == 1


def test_many_domains_are_paginated_with_the_last_page_flagged() -> None:
    root = root_controller()
    count = POSITIONS_PER_FRAME + 5

    def decide(proposal: Proposal) -> None:
        for number in range(count - 1):
            proposal.write(f"domain-{number}", "nodes/n1", NODE_SPEC, node_pb2.NodeSpec(), principal="a")

    root.submit(decide)
    pages = LogComparison(root.state.streams.copy).digests()
    assert [(len(page.digests), page.last) for page in pages] == [(POSITIONS_PER_FRAME, False), (5, True)]
    position_pages = LogComparison(root.state.streams.copy).positions()
    assert [(len(page.positions), page.last) for page in position_pages] == [(POSITIONS_PER_FRAME, False), (5, True)]


def test_empty_controller_still_sends_its_comparison() -> None:
    stranger = MemoryController("new-control", "new", root_controller().root_signer)
    comparison = LogComparison(stranger.state.streams.copy)
    assert [page.last for page in comparison.digests()] == [True]
    assert [page.last for page in comparison.positions()] == [True]
