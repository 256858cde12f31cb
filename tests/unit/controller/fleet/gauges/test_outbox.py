"""Holding reports changes nothing upstream except the age of gauges."""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.gauges.outbox import BATCH_INTERVAL_MS, GaugeOutbox
from controller.fleet.held_reports import find_held_report, find_latest_report
from controller.fleet.state_view import timestamp
from controller.fleet.twin.limit_acks import LimitAcks
from controller.pki.signing import Ed25519Signer
from federation.errors import InvalidWrite
from federation.events.aspects import (
    ACTUAL_STATE,
    DESIRED_STATE,
    DOMAIN_SPEC,
    DRIFT_WAIVER,
    EXISTENCE,
    JOB,
    LOCAL_REPORT,
    PLACEMENT,
    POLICY,
)
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Aspect, Key, Lane
from federation.storage.retention import SupersededEventFinder, can_prune_stream, prune_commits
from federation.writes.proposal import Proposal
from souverix.v1.node_pb2 import ActualState
from tests.support.fakes.memory_controller import START_MS, child_controller, root_controller
from tools.lab.policies import write_policy

ZONE, NODE = "zone", "nodes/n"
HOUR_MS = 3_600_000


class Zone:
    """Drives an outbox as a leader does."""

    def __init__(self) -> None:
        self.root = root_controller()
        self.controller = child_controller(self.root, "zone-control", ZONE)
        self.outbox = GaugeOutbox(self.controller.state, HOUR_MS / 1000)
        self._sequence = 0
        self.write(NODE, EXISTENCE, exists=True)

    def submit(self, decide: Callable[[Proposal], object]) -> None:
        self.controller.submit(decide)
        assert self.controller.last_applied is not None
        self.outbox.on_commit(self.controller.last_applied, self.controller.now_ms)

    def write(self, subject: str, aspect: Aspect, **fields: Any) -> None:
        if aspect == POLICY:
            policy, spec = subject.partition("/")[2], POLICY.message(**fields)
            self.submit(lambda p: write_policy(p, ZONE, policy, spec, principal="user:a"))
            return
        if aspect == JOB:
            self.write(subject, EXISTENCE, exists=True)
        self.submit(lambda p: p.write(ZONE, subject, aspect, aspect.message(**fields), principal="user:a"))

    def report(
        self,
        load: object = 1,
        battery_pct: int | None = 90,
        version: str = "1",
        *,
        subject: str = NODE,
        boot_ms: int = START_MS - HOUR_MS,
        ahead_ms: int = 0,
        source: str = "agent",
    ) -> ActualState:
        self.advance(1)
        self._sequence += 1
        now_ms = self.controller.now_ms
        report = ActualState(
            report_time=timestamp(now_ms + ahead_ms),
            runtime={
                "battery_pct": battery_pct,
                "last_heartbeat_time": timestamp(now_ms),
                "uptime": {"seconds": (now_ms + ahead_ms - boot_ms) // 1000},
            },
            components=[{"name": "app", "version": version, "values": {"load": str(load)}}],
        )

        def draft(proposal: Proposal) -> None:
            aspect = self.outbox.select_aspect(proposal, ZONE, subject, source, report)
            marker = source, self._sequence, 1
            proposal.write(ZONE, subject, aspect, report, principal="node:n", report=marker)

        self.submit(draft)
        return report

    def advance(self, duration_ms: int) -> None:
        controller, end_ms = self.controller, self.controller.now_ms + duration_ms
        while (delay_s := self.outbox.find_delay_s(controller.now_ms)) is not None:
            controller.now_ms += round(delay_s * 1000)
            if controller.now_ms > end_ms:
                break
            self.submit(self.outbox.draft_due)
        controller.now_ms = end_ms

    def restart(self) -> None:
        self.controller.state = self.controller.replayed()
        self.outbox = GaugeOutbox(self.controller.state, HOUR_MS / 1000)
        for node in self.outbox.iter_nodes():
            self.outbox.track(node, self.controller.now_ms)

    def prune(self) -> int:
        """Removes all superseded events, restarts, and returns the number of removed local events."""
        state = self.controller.state
        finder = SupersededEventFinder(lambda s: can_prune_stream(state, ZONE, s), lambda *_: True)
        for commit in reversed(self.controller.commits):
            finder.scan(commit)
        self.controller.commits = prune_commits(self.controller.commits, finder.events)
        self.restart()
        return sum(len(event) for stream, event in finder.events.items() if stream.lane is Lane.LOCAL)

    def sync(self) -> None:
        self.root.now_ms = self.controller.now_ms
        for commit in self.controller.commits:
            for batch in commit.batches:
                if batch.stream.controller != self.root.name and batch.stream.lane != int(Lane.LOCAL):
                    self.root.receive(self.controller.name, batch)

    @property
    def is_holding(self) -> bool:
        return find_held_report(self.controller.state, ZONE, NODE) is not None


@pytest.fixture
def zone() -> Zone:
    """A zone that has published the load 1, and holds the load 2."""
    zone = Zone()
    zone.report(1)
    zone.report(2)
    assert zone.is_holding
    return zone


_STEPS = st.one_of(
    st.tuples(st.just("report"), st.integers(0, 9), st.just(90), st.just("1")),
    st.tuples(st.just("report"), st.integers(0, 9), st.integers(13, 16), st.sampled_from("12")),
    st.tuples(st.just("advance"), st.integers(0, 60).map(lambda minutes: minutes * 60_000)),
    st.tuples(st.just("limit"), st.integers(0, 9)),
    st.tuples(st.sampled_from(["restart", "prune"])),
)


@given(st.lists(_STEPS, min_size=20, max_size=40))
def test_the_published_report_is_equivalent_to_the_latest_and_at_most_an_hour_behind(
    steps: list[tuple[Any, ...]],
) -> None:
    zone, maximum = Zone(), 9
    reports = [zone.report()]

    def judge(report: ActualState) -> tuple[object, ...]:
        [app] = report.components
        return app.version, int(app.values["load"]) > maximum, report.runtime.battery_pct < 15

    for action, *arguments in steps:
        if action == "report":
            reports.append(zone.report(*arguments))
        elif action == "limit":
            [maximum] = arguments
            zone.write("policies/p", POLICY, value_limits=[{"value": "app.load", "max": maximum}])
            zone.advance(0)
        else:
            getattr(zone, action)(*arguments)
        state = zone.controller.state
        latest = find_latest_report(state, ZONE, NODE)
        [published] = state.siblings(Key(ZONE, NODE, ACTUAL_STATE))
        assert latest is not None
        assert latest.body() == reports[-1]
        assert judge(published.body()) == judge(reports[-1])
        assert hlc_to_ms(published.hlc) == published.body().report_time.ToMilliseconds()
        for withheld in reports[reports.index(published.body()) + 1 :]:
            assert zone.controller.now_ms - withheld.report_time.ToMilliseconds() <= HOUR_MS
    zone.advance(HOUR_MS)
    zone.sync()
    assert ACTUAL_STATE.read(zone.root.state, ZONE, NODE) == reports[-1]


def test_each_node_is_published_once_an_hour_in_batches_that_are_spread_over_the_hour() -> None:
    zone, subjects = Zone(), [f"nodes/n{number}" for number in range(100)]
    for subject in subjects:
        zone.write(subject, EXISTENCE, exists=True)
        zone.report(0, subject=subject)
    start = len(zone.controller.commits)
    for load in range(1, 9):
        for subject in subjects:
            zone.report(load, subject=subject)
        zone.advance(HOUR_MS // 4 - len(subjects))

    batches = [
        (commit.time_ms, len(batch.events))
        for commit in zone.controller.commits[start:]
        for batch in commit.batches
        if batch.stream.lane == int(Lane.STATE)
    ]
    assert sum(size for _, size in batches) == 2 * len(subjects)
    assert len(dict(batches)) == len(batches) < 2 * len(subjects)
    assert all(time_ms % BATCH_INTERVAL_MS == 0 for time_ms, _ in batches)
    by_minute = Counter(time_ms // 60_000 for time_ms, size in batches for _ in range(size))
    assert max(by_minute.values()) < 10


@pytest.mark.parametrize(
    "change",
    [
        {"load": 2},
        {"load": "standby"},
        {"load": "nan"},
        {"battery_pct": None},
        {"boot_ms": START_MS},
        {"ahead_ms": 121_000},
        {"source": "reinstalled"},
    ],
    ids=str,
)
def test_a_report_with_other_news_than_gauges_is_not_held(zone: Zone, change: dict[str, Any]) -> None:
    report = zone.report(**change)
    assert ACTUAL_STATE.read(zone.controller.state, ZONE, NODE) == report


@pytest.mark.parametrize(
    ("subject", "aspect", "fields"),
    [
        (NODE, DESIRED_STATE, {"constraints": {"min_battery_pct": 50}}),
        (f"domains/{ZONE}", DOMAIN_SPEC, {"constraints": {"min_battery_pct": 50}}),
        ("policies/p", POLICY, {"constraints": {"min_battery_pct": 50}}),
        ("policies/p", POLICY, {"strategy": {"condition": "battery >= 50"}}),
        ("jobs/j", JOB, {"node_filter": "actual_state.runtime.battery_pct>49"}),
        ("jobs/j", JOB, {"strategy": {"waves": [{"node_filter": "battery < 49.5"}]}}),
    ],
)
def test_a_battery_threshold_applies_in_both_directions(
    zone: Zone, subject: str, aspect: Aspect, fields: dict[str, Any]
) -> None:
    zone.report(battery_pct=40)
    zone.write(subject, aspect, **fields)
    zone.advance(0)
    assert not zone.is_holding
    for battery_pct, is_held in ((45, True), (50, False), (49, False), (60, False), (70, True)):
        zone.report(battery_pct=battery_pct)
        assert zone.is_holding == is_held


def test_leaving_a_waived_value_is_a_crossing(zone: Zone) -> None:
    waiver = {
        "field": "measured.app.load",
        "accepted_value": {"string_value": "1"},
        "expire_time": timestamp(START_MS + HOUR_MS),
    }
    zone.write(NODE, DRIFT_WAIVER, waivers=[waiver])
    zone.advance(0)
    assert not zone.is_holding


def test_a_new_leader_publishes_a_crossing_that_its_predecessor_missed(zone: Zone) -> None:
    zone.write("policies/p", POLICY, value_limits=[{"value": "app.load", "max": 1}])
    zone.restart()
    zone.advance(0)
    assert not zone.is_holding


def test_a_policy_edit_that_changes_no_limit_publishes_nothing(zone: Zone) -> None:
    zone.write("policies/p", POLICY, version="2")
    zone.advance(0)
    assert zone.is_holding


def test_a_clock_that_is_set_back_does_not_delay_a_report(zone: Zone) -> None:
    zone.controller.now_ms -= 24 * HOUR_MS
    zone.advance(HOUR_MS)
    assert not zone.is_holding


def test_a_deleted_node_leaves_the_schedule_unpublished(zone: Zone) -> None:
    zone.write(NODE, EXISTENCE, exists=False)
    commit_count = len(zone.controller.commits)
    zone.advance(HOUR_MS)
    assert (zone.outbox.list_scheduled(), len(zone.controller.commits)) == ([], commit_count)


def test_a_report_is_published_only_while_its_node_is_in_the_domain(zone: Zone) -> None:
    for epoch, domain in enumerate(("other", ZONE), 2):
        zone.write(NODE, PLACEMENT, domain=domain, epoch=epoch)
        zone.advance(HOUR_MS)
        assert zone.is_holding == (domain != ZONE)


def test_pruning_keeps_only_the_latest_held_report(zone: Zone) -> None:
    zone.report(3)
    assert zone.prune() == 1
    assert zone.is_holding


def test_a_revoked_incarnations_report_is_never_published(zone: Zone) -> None:
    controller = zone.controller
    zone.sync()
    zone.root.revoke_controller(controller.name)
    controller.signer = Ed25519Signer.generate()
    zone.root.grant_key(controller.name, controller.signer.public_key)
    controller.receive_from(zone.root)
    controller.start_next_incarnation()
    zone.restart()

    assert not zone.outbox.list_scheduled()
    assert not controller.state.blocked
    zone.report(3)
    assert zone.is_holding


def test_a_peer_rejects_the_local_lane(zone: Zone) -> None:
    with pytest.raises(InvalidWrite, match="local lane"):
        zone.root.receive_from(zone.controller)
    assert LOCAL_REPORT.read(zone.root.state, ZONE, NODE) is None


def test_limits_are_acknowledged_after_the_held_reports_and_only_when_they_change() -> None:
    zone, limits = Zone(), [{"value": "app.load", "max": 1}]
    zone.report(1)
    violation = zone.report(2)
    assert not zone.outbox.needs_ack(ZONE)
    zone.write("policies/p", POLICY, value_limits=limits)

    for is_awaited in (True, False):
        zone.submit(partial(zone.outbox.draft_ack, ZONE))
        zone.sync()
        assert LimitAcks(zone.root.state).is_awaited(ZONE, zone.root.name) == is_awaited
        assert (ACTUAL_STATE.read(zone.root.state, ZONE, NODE) != violation) == is_awaited
        zone.advance(0)

    zone.write("policies/p", POLICY, value_limits=limits, version="v2")
    assert not zone.outbox.needs_ack(ZONE)


def test_no_report_is_held_until_the_acknowledgement_of_a_removed_limit_is_replaced() -> None:
    zone = Zone()
    zone.report(1)
    zone.write("policies/p", POLICY, value_limits=[{"value": "app.load", "max": 1}])
    zone.submit(partial(zone.outbox.draft_ack, ZONE))
    zone.write("policies/p", POLICY, version="v2")

    zone.report(2)
    assert find_held_report(zone.controller.state, ZONE, NODE) is None

    zone.submit(partial(zone.outbox.draft_ack, ZONE))
    zone.report(3)
    assert find_held_report(zone.controller.state, ZONE, NODE) is not None
