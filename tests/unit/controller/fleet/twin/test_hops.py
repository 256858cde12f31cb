"""Tests routes and data freshness across two hops, using the state of three controllers."""

from dataclasses import dataclass, field

import pytest

from controller.fleet.connectivity.peer_links import InSyncPeriod, known_until_s
from controller.fleet.connectivity.spectrum import AUTONOMOUS_AFTER_S
from controller.fleet.connectivity.table import ConnectivityTable
from controller.fleet.twin.freshness import PROPAGATION_DELAY_S, Freshness, LiveView
from controller.fleet.twin.hops import Hop, get_link_key, get_recorded_down_since_ms, hops_between
from federation.events.aspects import LINK_STATE
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, connectivity_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller

UP, DOWN = records_pb2.PEER_LINK_STATE_UP, records_pb2.PEER_LINK_STATE_DOWN
MINUTE_MS = 60_000

#: How long the controllers have written nothing when a test starts.
IDLE_MS = 5 * MINUTE_MS

#: The maximum delay until the loss of a link two hops away is reported.
TOLD_AFTER_MS = int((AUTONOMOUS_AFTER_S + PROPAGATION_DELAY_S) * 1000)


@dataclass
class Seen:
    """A controller's view of its only link: the periods in which it was in sync, in seconds before now. The link is up
    while the latest period lasts.
    """

    spans: list[InSyncPeriod] = field(default_factory=list)
    stands: bool = True

    def link_up(self, controller: str) -> bool:
        return self.stands

    def in_sync_since_s(self, controller: str) -> float | None:
        return self.spans[-1].since_s if self.stands and self.spans else None

    def measure_child_replay(self, controller: str) -> None:
        return None

    def known_until_s(self, controller: str, report_delay_s: float) -> float | None:
        return known_until_s(self.spans, report_delay_s)


def in_sync_between(since_s: float = 3600.0, until_s: float = 0.0) -> Seen:
    return Seen([InSyncPeriod(-since_s, -until_s)])


def cut(since_s: float) -> Seen:
    return Seen([InSyncPeriod(-since_s - 3600.0, -since_s)], stands=False)


@dataclass
class ThreeLevels:
    """global ── region-a ── edge-a1, and edge-a2 beside it; cluster-c below edge-a1 has no controller of its own."""

    root: MemoryController
    region: MemoryController
    zone: MemoryController


@pytest.fixture
def levels() -> ThreeLevels:
    root = root_controller()
    region = child_controller(root, "region-a-control", "region-a")
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    zone.declare("cluster-c", "edge-a1")
    child_controller(region, "edge-a2-control", "edge-a2")
    record_first_sync(root, Hop(root.name, region.name, "region-a"))
    record_first_sync(region, TO_ZONE)
    record_first_sync(region, Hop(region.name, "edge-a2-control", "edge-a2"))
    record_first_sync(zone, Hop(zone.name, region.name, "edge-a1"))
    region.receive_from(zone)
    root.receive_from(region)
    root.receive_from(zone)
    for controller in (root, region, zone):
        controller.now_ms += IDLE_MS
    return ThreeLevels(root, region, zone)


def record_first_sync(writer: MemoryController, hop: Hop) -> None:
    record(writer, hop, UP, heard_ms=0, decided_ms=writer.now_ms)


def record(writer: MemoryController, hop: Hop, state: int, *, heard_ms: int, decided_ms: int) -> None:
    link = records_pb2.PeerLink(state=state)
    link.last_heard_time.FromMilliseconds(heard_ms)
    link.time.FromMilliseconds(decided_ms)
    writer.submit(lambda p: p.write(*get_link_key(hop), link, principal=f"controller:{writer.name}"))


def freshness(controller: MemoryController, seen: Seen | None) -> Freshness:
    sight = LiveView(ConnectivityTable(), seen, 0.0) if seen is not None else None
    return Freshness(controller.state, controller.identity.domain, controller.now_ms, sight)


TO_ZONE = Hop("region-a-control", "edge-a1-control", "edge-a1")


def test_route_leads_down_up_or_through_the_common_ancestor(levels: ThreeLevels) -> None:
    table = levels.region.state.authority
    assert hops_between(table, ROOT, "cluster-c") == [Hop("global-control", "region-a-control", "region-a"), TO_ZONE]
    assert hops_between(table, "edge-a1", ROOT) == [
        Hop("edge-a1-control", "region-a-control", "edge-a1"),
        Hop("region-a-control", "global-control", "region-a"),
    ]
    assert hops_between(table, "edge-a2", "edge-a1") == [Hop("edge-a2-control", "region-a-control", "edge-a2"), TO_ZONE]
    assert hops_between(table, "edge-a1", "cluster-c") == []
    assert hops_between(table, ROOT, "nowhere") == []


def test_partition_and_recovery_are_visible_two_hops_away(levels: ThreeLevels) -> None:
    seen = in_sync_between()
    cut_ms = levels.region.now_ms - MINUTE_MS
    assert freshness(levels.root, seen).unreachable_since_ms("edge-a1") is None
    assert freshness(levels.root, seen).is_reachable("edge-a1") is True
    record(levels.region, TO_ZONE, DOWN, heard_ms=cut_ms, decided_ms=levels.region.now_ms)
    levels.root.receive_from(levels.region)
    view = freshness(levels.root, seen)
    assert view.unreachable_since_ms("edge-a1") == cut_ms
    assert view.unreachable_since_ms("cluster-c") == cut_ms
    assert view.unreachable_since_ms("edge-a2") is None
    assert view.unreachable_since_ms("region-a") is None
    assert view.is_reachable("edge-a1") is False
    now_ms = levels.region.now_ms
    record(levels.region, TO_ZONE, UP, heard_ms=now_ms, decided_ms=now_ms)
    levels.root.receive_from(levels.region)
    assert freshness(levels.root, seen).unreachable_since_ms("edge-a1") is None


def test_incomplete_backlog_does_not_make_a_domain_fresher(levels: ThreeLevels) -> None:
    now_ms = levels.region.now_ms
    record(levels.region, TO_ZONE, DOWN, heard_ms=now_ms - MINUTE_MS, decided_ms=now_ms)
    levels.region.now_ms += 10 * MINUTE_MS
    levels.zone.now_ms = levels.region.now_ms
    levels.zone.declare("cluster-d", "edge-a1")
    levels.region.receive_from(levels.zone)
    assert freshness(levels.region, Seen()).as_of_ms("edge-a1") == now_ms - MINUTE_MS
    assert freshness(levels.region, in_sync_between()).as_of_ms("edge-a1") == levels.region.now_ms


def test_incomplete_backlog_does_not_make_a_manual_link_fresher(levels: ThreeLevels) -> None:
    region, zone = levels.region, levels.zone
    link = connectivity_pb2.LinkState()
    zone.submit(lambda p: p.write("edge-a1", "nodes/n1", LINK_STATE, link, principal=f"controller:{zone.name}"))
    report_ms = zone.now_ms
    region.now_ms = zone.now_ms = report_ms + 10 * MINUTE_MS
    zone.declare("cluster-d", "edge-a1")
    region.receive_from(zone)
    region.state.authority.records["edge-a1"].sync.mode = authority_pb2.SYNC_MODE_MANUAL
    assert freshness(region, Seen()).as_of_ms("edge-a1") == report_ms


def test_earlier_of_two_partitions_takes_precedence(levels: ThreeLevels) -> None:
    now_ms = levels.region.now_ms
    record(levels.region, TO_ZONE, DOWN, heard_ms=now_ms - MINUTE_MS, decided_ms=now_ms)
    levels.root.receive_from(levels.region)
    view = freshness(levels.root, cut(0.0))
    assert view.unreachable_since_ms("region-a") == levels.root.now_ms
    assert view.unreachable_since_ms("edge-a1") == now_ms - MINUTE_MS


def test_domain_beyond_a_lost_link_is_unreachable_since_that_link_was_lost(levels: ThreeLevels) -> None:
    levels.root.now_ms += 11 * MINUTE_MS
    view = freshness(levels.root, cut(60.0))
    assert view.unreachable_since_ms("region-a") == levels.root.now_ms - MINUTE_MS
    assert view.unreachable_since_ms("edge-a1") == levels.root.now_ms - MINUTE_MS - TOLD_AFTER_MS


def test_upstream_partition_is_visible_downstream(levels: ThreeLevels) -> None:
    hop = Hop("region-a-control", "global-control", "region-a")
    now_ms = levels.region.now_ms
    record(levels.region, hop, DOWN, heard_ms=now_ms - MINUTE_MS, decided_ms=now_ms)
    levels.zone.receive_from(levels.region)
    view = freshness(levels.zone, in_sync_between())
    assert view.unreachable_since_ms(ROOT) == now_ms - MINUTE_MS
    assert view.unreachable_since_ms("region-a") is None


def test_a_standby_knows_what_its_leader_recorded(levels: ThreeLevels) -> None:
    now_ms = levels.region.now_ms
    record(levels.region, TO_ZONE, DOWN, heard_ms=now_ms - MINUTE_MS, decided_ms=now_ms)
    assert freshness(levels.region, None).unreachable_since_ms("edge-a1") == now_ms - MINUTE_MS
    assert freshness(levels.region, None).is_reachable("edge-a1") is False
    assert freshness(levels.region, None).is_reachable("edge-a2") is None


@pytest.mark.parametrize("ahead_ms", [-24 * 60 * MINUTE_MS, 24 * 60 * MINUTE_MS])
def test_clock_skew_never_makes_data_fresher_than_its_arrival(levels: ThreeLevels, ahead_ms: int) -> None:
    arrived_ms = levels.root.now_ms + 5 * MINUTE_MS
    levels.root.now_ms = arrived_ms
    levels.region.now_ms += ahead_ms
    decided_ms = levels.region.now_ms
    record(levels.region, TO_ZONE, DOWN, heard_ms=decided_ms - MINUTE_MS, decided_ms=decided_ms)
    levels.root.receive_from(levels.region)
    since_ms = get_recorded_down_since_ms(levels.root.state, TO_ZONE)
    assert since_ms is not None
    assert since_ms <= arrived_ms
    if ahead_ms > 0:
        assert since_ms == arrived_ms - MINUTE_MS


def test_only_a_link_endpoint_is_trusted_to_report_its_state(levels: ThreeLevels) -> None:
    now_ms = levels.zone.now_ms
    record(levels.zone, TO_ZONE, DOWN, heard_ms=now_ms, decided_ms=now_ms)
    assert get_recorded_down_since_ms(levels.zone.state, TO_ZONE) is None


def test_freshness_is_never_in_the_future_after_a_clock_jump(levels: ThreeLevels) -> None:
    uplink = Hop(TO_ZONE.far, TO_ZONE.near, TO_ZONE.domain)
    record_first_sync(levels.zone, uplink)
    levels.region.receive_from(levels.zone)
    before_ms = levels.region.now_ms
    levels.zone.now_ms += 1_440 * MINUTE_MS
    record_first_sync(levels.zone, uplink)
    levels.region.now_ms += 1_440 * MINUTE_MS
    levels.region.receive_from(levels.zone)
    levels.region.now_ms = before_ms + MINUTE_MS
    assert freshness(levels.region, None).as_of_ms("edge-a1") == before_ms


def test_idle_domain_is_fresh_as_of_the_last_time_its_link_was_in_sync(levels: ThreeLevels) -> None:
    now_ms = levels.root.now_ms = levels.root.now_ms + 11 * MINUTE_MS
    view = freshness(levels.root, in_sync_between(until_s=1.0))
    assert view.as_of_ms("region-a") == now_ms - 1000
    # The loss of a remote link is reported by one of its ends a few seconds later.
    assert view.as_of_ms("edge-a1") == now_ms - 1000 - TOLD_AFTER_MS


def test_freshness_defaults_to_the_last_event_if_data_may_be_missing(levels: ThreeLevels) -> None:
    event_ms = levels.root.now_ms - IDLE_MS
    now_ms = levels.root.now_ms = event_ms + 11 * MINUTE_MS
    assert freshness(levels.root, Seen()).as_of_ms("region-a") == event_ms
    assert freshness(levels.root, None).as_of_ms("region-a") == event_ms
    record(levels.region, TO_ZONE, DOWN, heard_ms=event_ms, decided_ms=levels.region.now_ms)
    levels.root.receive_from(levels.region)
    assert freshness(levels.root, in_sync_between()).as_of_ms("edge-a1") == event_ms
    assert freshness(levels.root, in_sync_between()).as_of_ms("region-a") == now_ms


def test_freshness_does_not_jump_when_a_link_reconnects(levels: ThreeLevels) -> None:
    levels.root.now_ms += 11 * MINUTE_MS
    for now in (Seen([InSyncPeriod(-3600, -5)]), Seen([InSyncPeriod(-3600, -5)], stands=False)):
        view = freshness(levels.root, now)
        assert view.as_of_ms("region-a") == levels.root.now_ms - 5_000
        assert view.as_of_ms("edge-a1") == levels.root.now_ms - 5_000 - TOLD_AFTER_MS
    assert view.unreachable_since_ms("region-a") == view.as_of_ms("region-a")


def test_domains_behind_a_just_reconnected_controller_are_not_yet_fresh(levels: ThreeLevels) -> None:
    now_ms = levels.root.now_ms = levels.root.now_ms + 11 * MINUTE_MS
    back = Seen([InSyncPeriod(-3600, -60), InSyncPeriod(-5, 0)])
    view = freshness(levels.root, back)
    assert view.unreachable_since_ms("region-a") is None
    assert view.as_of_ms("region-a") == now_ms
    assert view.unreachable_since_ms("edge-a1") == now_ms - MINUTE_MS - TOLD_AFTER_MS
    assert view.as_of_ms("edge-a1") == view.unreachable_since_ms("edge-a1")
    assert view.is_reachable("edge-a1") is False
    settled = Seen([InSyncPeriod(-3600, -60), InSyncPeriod(-TOLD_AFTER_MS / 1000, 0)])
    assert freshness(levels.root, settled).unreachable_since_ms("edge-a1") is None


def test_domains_behind_a_just_reconnected_remote_link_stay_unreachable(levels: ThreeLevels) -> None:
    """When a link two hops away recovers, its nearer end reports the recovery and the start of the outage."""
    below = child_controller(levels.zone, "cluster-control", "cluster")
    record_first_sync(levels.zone, Hop(levels.zone.name, below.name, "cluster"))
    levels.region.receive_from(levels.zone)
    levels.root.receive_from(levels.region)
    levels.root.receive_from(levels.zone)
    now_ms = levels.region.now_ms
    record(levels.region, TO_ZONE, UP, heard_ms=now_ms - MINUTE_MS, decided_ms=now_ms)
    levels.root.receive_from(levels.region)
    view = freshness(levels.root, in_sync_between())
    assert view.unreachable_since_ms("edge-a1") is None
    assert view.unreachable_since_ms("cluster") == now_ms - MINUTE_MS - TOLD_AFTER_MS
    levels.root.now_ms += TOLD_AFTER_MS
    assert freshness(levels.root, in_sync_between()).unreachable_since_ms("cluster") is None


def test_replica_disconnected_from_its_log_reports_no_domain_as_current(levels: ThreeLevels) -> None:
    region, cut_ms = levels.region, levels.region.now_ms - MINUTE_MS
    old = Freshness(region.state, "region-a", region.now_ms, log_age_ms=MINUTE_MS, is_log_stale=True)
    assert old.as_of_ms("region-a") == old.known_ms == cut_ms
    assert old.find_oldest_as_of_time(["region-a"]).ToMilliseconds() == cut_ms
    assert old.unreachable_domains(["region-a", "edge-a1"]) == {"region-a": cut_ms, "edge-a1": cut_ms}
    assert old.is_reachable("edge-a1") is False
    lagging = Freshness(region.state, "region-a", region.now_ms, log_age_ms=900)
    assert lagging.as_of_ms("region-a") == region.now_ms - 900
    assert lagging.unreachable_domains(["region-a"]) == {}
