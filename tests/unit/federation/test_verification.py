"""Tests state digests, the verdicts that peers reach with them, and the listing of differences."""

from contextlib import nullcontext

import pytest

from federation.errors import InvalidWrite, PeerError
from federation.events.aspects import DOMAIN_SPEC, POLICY
from federation.events.identifiers import Lane
from federation.state.digests import ASPECT_NUMBERS, Section
from federation.sync.bundles import stream_positions
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.sync.state_diff import MAX_LISTED_STREAMS, SectionDiff, iter_listing
from federation.sync.verification import (
    MAX_INTERVAL_MS,
    MIN_GAP_MS,
    SECTIONS_PER_FRAME,
    DigestHistory,
    LinkVerification,
    PeerVerification,
)
from souverix.internal.v1.verification_pb2 import StateDigest, StateReport
from souverix.v1 import data_policy_pb2, domain_pb2
from tests.support.divergence import merge_bug
from tests.support.fakes.memory_controller import ROOT, START_MS, MemoryController, child_controller, root_controller

POLICIES = Section(ROOT, POLICY.lane)


class Side:
    """One end of a link between the root and a zone."""

    def __init__(self, own: MemoryController, peer: MemoryController, role: PeerRole) -> None:
        self.controller = own
        self.history = DigestHistory(own.state)
        self.verification = PeerVerification(self.history, lambda: None)
        self.scope = LinkScope(own.state, own.identity.domain, own.name, role, peer.name, peer.identity.domain)
        self.link = LinkVerification(self.verification, self.scope, 0)

    def write_policy(self, version: str, policy_id: str = "sip") -> None:
        self.controller.write_policy(ROOT, version, subject=f"policies/{policy_id}")
        assert self.controller.last_applied is not None
        self.history.record_commit(self.controller.last_applied)

    def send_round(self, peer: Side, now_ms: int, *, is_in_sync: bool = True) -> int:
        """Sends the digests that are due, and receives the verdicts. Returns the number of digests."""
        wall_ms, count = START_MS + now_ms, 0
        for frame in self.link.poll(now_ms, wall_ms, is_in_sync=is_in_sync):
            count += len(frame.state_report.digests)
            for reply in peer.link.receive(frame.state_report, wall_ms, is_in_sync=is_in_sync):
                assert not self.link.receive(reply.state_report, wall_ms, is_in_sync=is_in_sync)
        return count


def connect() -> tuple[Side, Side]:
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    return Side(root, zone, PeerRole.CHILD), Side(zone, root, PeerRole.PARENT)


@pytest.mark.parametrize("has_bug", [False, True])
def test_both_sides_get_a_verdict_although_one_is_always_behind(*, has_bug: bool) -> None:
    root, zone = connect()
    root.write_policy("v1")
    root.write_policy("v2")
    with merge_bug("zone-control") if has_bug else nullcontext():
        zone.controller.receive_from(root.controller)
    root.write_policy("v3")

    zone.send_round(root, MAX_INTERVAL_MS, is_in_sync=False)

    for side in (root, zone):
        assert side.verification.mismatches == ({POLICIES} if has_bug else set())
        assert bool(side.verification.verified_ms) != has_bug


@pytest.mark.parametrize("is_in_sync", [False, True])
def test_different_positions_are_a_mismatch_only_if_they_outlast_a_sync(*, is_in_sync: bool) -> None:
    root, zone = connect()
    root.write_policy("v1")

    root.send_round(zone, MAX_INTERVAL_MS, is_in_sync=is_in_sync)
    assert not zone.verification.mismatches
    root.send_round(zone, MAX_INTERVAL_MS + MIN_GAP_MS, is_in_sync=is_in_sync)

    for side in (root, zone):
        assert side.verification.mismatches == ({POLICIES} if is_in_sync else set())
        assert not side.verification.verified_ms


def test_a_round_carries_only_the_sections_that_changed() -> None:
    root, zone = connect()
    assert root.send_round(zone, 0) == 6
    assert root.send_round(zone, MAX_INTERVAL_MS) == zone.send_round(root, MAX_INTERVAL_MS) == 0
    root.write_policy("v1")
    assert root.send_round(zone, 2 * MAX_INTERVAL_MS) == 1


def test_event_types_that_the_peer_does_not_understand_are_ignored() -> None:
    root, zone = connect()
    root.write_policy("v1")
    root.write_policy("v2")
    with merge_bug("zone-control"):
        zone.controller.receive_from(root.controller)
    [frame] = zone.link.poll(0, START_MS, is_in_sync=True)
    frame.state_report.known_aspects.remove(ASPECT_NUMBERS[POLICY])

    root.link.receive(frame.state_report, START_MS, is_in_sync=True)

    assert root.verification.verified_ms == START_MS


def test_restricted_telemetry_and_siblings_are_not_compared() -> None:
    root, zone = connect()
    spec = domain_pb2.DomainSpec(parent=ROOT, restricted_data=[data_policy_pb2.DATA_KIND_OBSERVATIONS])
    root.controller.submit(lambda p: p.write("zone", "domains/zone", DOMAIN_SPEC, spec, principal="user:test"))
    zone.controller.receive_from(root.controller)
    root.controller.declare("sibling", ROOT)
    lie = StateReport()
    for domain in ("sibling", "zone"):
        lie.verdicts.add(domain=domain, lane=Lane.TELEMETRY, serial=9, mismatch="MISMATCH_KIND_VALUES")

    root.link.receive(lie, START_MS, is_in_sync=True)

    assert not root.verification.mismatches
    assert zone.send_round(root, 0) == 5
    assert root.verification.verified_ms == START_MS


def test_an_oversized_report_is_a_protocol_error() -> None:
    root, _ = connect()
    report = StateReport(digests=[StateDigest()] * (SECTIONS_PER_FRAME + 1))
    with pytest.raises(PeerError, match="more than"):
        root.link.receive(report, START_MS, is_in_sync=True)


def test_a_diff_ignores_replication_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("federation.sync.state_diff.SUBJECTS_PER_PAGE", 2)
    root, zone = connect()
    for version, policy_id in (("v1", "wrong"), ("v2", "wrong"), ("v1", "same"), ("v1", "updated")):
        root.write_policy(version, policy_id)
    with merge_bug("zone-control"):
        zone.controller.receive_from(root.controller)
    root.write_policy("v2", "updated")
    root.write_policy("v1", "created")

    for local, peer in ((root, zone), (zone, root)):
        diff = SectionDiff(local.controller.state, POLICIES, includes_lag=False)
        pages = iter_listing(peer.controller.state, POLICIES)
        found = [entry.resource for page in pages for step in diff.compare(page) for entry in step]
        assert (found, diff.is_complete) == (["policies/wrong"], True)


@pytest.mark.parametrize("has_reconnected", [False, True])
def test_a_match_is_not_renewed_after_the_peer_has_changed(*, has_reconnected: bool) -> None:
    root, zone = connect()
    zone.send_round(root, 0)
    root.write_policy("v1")
    if has_reconnected:
        zone.link = LinkVerification(zone.verification, zone.scope, 0)
    else:
        root.send_round(zone, MAX_INTERVAL_MS, is_in_sync=False)

    for number in (2, 3):
        zone.send_round(root, number * MAX_INTERVAL_MS, is_in_sync=False)

    assert zone.verification.verified_ms == START_MS


def test_a_false_verdict_with_the_highest_serial_is_corrected() -> None:
    root, zone = connect()
    lie = StateReport()
    lie.verdicts.add(domain=ROOT, lane=POLICIES.lane, serial=2**64 - 1, mismatch="MISMATCH_KIND_VALUES")
    root.link.receive(lie, START_MS, is_in_sync=True)
    assert root.verification.mismatches

    root.send_round(zone, 0)

    assert not root.verification.mismatches


def test_unapplied_events_that_a_bundles_exporter_lacks_are_not_a_mismatch() -> None:
    root, zone = connect()
    zone.controller.write_policy("zone", "v1")
    root.controller.receive_from(zone.controller)
    held = stream_positions(zone.controller.state, zone.scope.is_accepted)
    report = zone.verification.build_bundle_report(zone.scope, START_MS)
    for progress in root.controller.state.streams.values():
        progress.received += 1

    root.verification.receive_from_bundle(root.scope, report, held, START_MS, START_MS)

    assert not root.verification.mismatches


def test_a_listing_with_too_many_streams_is_rejected() -> None:
    root, zone = connect()
    [page] = iter_listing(zone.controller.state, POLICIES)
    page.streams.extend([page.streams[0]] * MAX_LISTED_STREAMS)
    with pytest.raises(InvalidWrite, match="more than"):
        list(SectionDiff(root.controller.state, POLICIES, includes_lag=False).compare(page))


def test_a_commit_leaves_the_ranking_of_many_keys_to_the_next_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("federation.sync.verification.MAX_RANKED", 0)
    root, zone = connect()
    root.controller.write_policy("zone", "root", unconfirmed=True)
    zone.controller.write_policy("zone", "zone")
    root.controller.receive_from(zone.controller)
    state, section = root.controller.state, Section("zone", POLICY.lane)
    assert root.controller.last_applied is not None

    root.history.record_commit(root.controller.last_applied)
    assert state.digests.count_unranked(state, section) == 1
    root.send_round(zone, 0)
    assert state.digests.count_unranked(state, section) == 0


def test_a_wide_round_takes_one_step_per_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("federation.sync.verification.DOMAINS_PER_FRAME", 1)
    root, zone = connect()

    assert root.send_round(zone, 0) == 3
    assert root.verification.verified_ms == zone.verification.verified_ms == 0
    assert root.send_round(zone, 0) == 3
    assert root.verification.verified_ms == zone.verification.verified_ms == START_MS

    root.link = LinkVerification(root.verification, root.scope, 0)
    assert root.link.poll(0, START_MS, is_in_sync=True)
    assert not root.link.poll(0, START_MS, is_in_sync=True)
