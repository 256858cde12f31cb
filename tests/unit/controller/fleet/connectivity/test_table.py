"""Tests evidence detection and hysteresis in the connectivity table, and compares its sweep with a per-node model."""

import itertools
import math
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.connectivity.due import CONNECT_ROUND_TRIPS
from controller.fleet.connectivity.spectrum import TRANSITIONS, VISIT_COMPLETE, LinkEvidence, Mode, Thresholds
from controller.fleet.connectivity.table import (
    INITIAL_ROWS,
    RTT_WEIGHT,
    SWEEP_BATCH_ROWS,
    ConnectivityTable,
    Disconnect,
    ModeChange,
)

LOST = Disconnect("connection_lost", "the stream broke")
LIMITS = Thresholds(
    delayed_rtt_s=1.0,
    live_rtt_share=0.7,
    rtt_settle_s=10.0,
    autonomous_after_s=10.0,
    disconnected_after_s=1000.0,
    steady_after_s=60.0,
    replay_backlog=4,
)


def swept(table: ConnectivityTable, now_s: float) -> list[ModeChange]:
    return [change for part in table.sweep(now_s) for change in part]


def linked_table(waiting: int = 0, now_s: float = 0.0) -> ConnectivityTable:
    table = ConnectivityTable(LIMITS)
    table.record_connect("n1", "zone", waiting, now_s)
    return table


def mode_of(table: ConnectivityTable, node: str = "n1", now_s: float = 0.0) -> Mode:
    measured = table.get_measurements(node, now_s)
    assert measured is not None
    return measured.mode


def heartbeats(table: ConnectivityTable, rtt_s: float, first_s: float, last_s: float) -> None:
    now_s = first_s
    while now_s <= last_s:
        table.record_heartbeat("n1", rtt_s, 0, now_s)
        swept(table, now_s)
        now_s += 2.0


def measure(table: ConnectivityTable, rtt_s: float, now_s: float) -> None:
    """One heartbeat that brings the smoothed round-trip time to `rtt_s`."""
    measured = table.get_measurements("n1", now_s)
    assert measured is not None
    held_s = rtt_s if measured.rtt_s is None else measured.rtt_s
    table.record_heartbeat("n1", held_s + (rtt_s - held_s) / RTT_WEIGHT, 0, now_s)


def visit(table: ConnectivityTable, at_s: float, interval_s: float = 100.0) -> list[ModeChange]:
    """One complete visit of five seconds, with a backlog."""
    gone, end_s = Disconnect(VISIT_COMPLETE, ""), at_s + 5.0
    changes = [
        table.record_connect("n1", "zone", 50, at_s, interval_s=interval_s),
        table.record_replay_progress("n1", 50, at_s),
        table.record_replay_complete("n1", at_s),
        table.record_disconnect("n1", gone, end_s, stopped=False, return_s=end_s + interval_s),
    ]
    return [change for change in changes if change is not None]


def test_node_that_never_connected_is_not_measured() -> None:
    table = ConnectivityTable(LIMITS)
    table.record_heartbeat("n1", 0.1, 0, 1.0)
    assert table.get_measurements("n1", 1.0) is None
    assert table.record_replay_progress("n1", 1, 1.0) is None
    assert table.record_replay_complete("n1", 1.0) is None
    assert table.record_disconnect("n1", LOST, 1.0, stopped=True) is None
    assert swept(table, 1.0) == []


def test_sustained_high_round_trip_time_marks_a_node_delayed() -> None:
    table = linked_table()
    heartbeats(table, 5.0, 1.0, 10.0)
    assert mode_of(table) is Mode.LIVE
    heartbeats(table, 5.0, 11.0, 15.0)
    assert mode_of(table) is Mode.DELAYED
    heartbeats(table, 0.05, 16.0, 80.0)
    assert mode_of(table) is Mode.LIVE


def test_closed_link_is_reported_as_lost_with_its_cause_after_the_grace_period() -> None:
    table = linked_table()
    table.record_disconnect("n1", LOST, 100.0, stopped=False)
    assert swept(table, 109.9) == []
    (change,) = swept(table, 110.0)
    assert (change.previous_mode, change.mode, change.reason) == (Mode.LIVE, Mode.AUTONOMOUS, "connection_lost")
    assert "the stream broke" in change.evidence
    assert "limit 10 s" in change.evidence
    assert change.last_seen_s == 0.0
    assert swept(table, 111.0) == []


def test_silence_beyond_the_threshold_marks_a_node_disconnected() -> None:
    table = linked_table()
    table.record_disconnect("n1", LOST, 0.0, stopped=False)
    swept(table, 10.0)
    assert swept(table, 999.0) == []
    (change,) = swept(table, 1000.0)
    assert (change.mode, change.reason) == (Mode.DISCONNECTED, "silent_too_long")


def test_announced_agent_shutdown_takes_effect_immediately() -> None:
    table = linked_table()
    gone = Disconnect("agent_stopped", "the host is shut down")
    change = table.record_disconnect("n1", gone, 5.0, stopped=True)
    assert change is not None
    assert (change.mode, change.reason, change.evidence) == (
        Mode.DISCONNECTED,
        "agent_stopped",
        "the host is shut down",
    )


def test_backlog_replay_reports_progress_rate_and_end() -> None:
    table = linked_table()
    table.record_disconnect("n1", LOST, 0.0, stopped=False)
    swept(table, 10.0)
    back = table.record_connect("n1", "zone", 100, 50.0)
    assert back is not None
    assert (back.mode, back.reason, back.backlog) == (Mode.RETURNING, "connection_detected", 100)
    table.record_replay_start("n1", 51.0)
    first = table.record_replay_progress("n1", 10, 52.0)
    assert first is not None
    assert (first.mode, first.reason) == (Mode.REPLAYING, "replay_started")
    table.record_replay_start("n1", 53.0)
    assert table.record_replay_progress("n1", 40, 55.0) is None
    table.record_committed_reports("n1", 40, 55.0)
    measured = table.get_measurements("n1", 55.0)
    assert measured is not None
    assert (measured.replay_total, measured.replay_done, measured.backlog) == (100, 40, 60)
    assert measured.replay_per_s == 10.0
    assert table.record_replay_progress("n1", 100, 60.0) is None
    table.record_committed_reports("n1", 60, 61.0)
    last = table.record_replay_complete("n1", 61.0)
    assert last is not None
    assert (last.mode, last.reason, last.backlog) == (Mode.LIVE, "replay_completed", 0)
    assert "replayed all 100 reports in 10.0 s" in last.evidence


def test_small_backlog_does_not_count_as_a_replay() -> None:
    table = linked_table()
    table.record_disconnect("n1", LOST, 0.0, stopped=False)
    swept(table, 10.0)
    back = table.record_connect("n1", "zone", LIMITS.replay_backlog - 1, 50.0)
    assert back is not None
    assert back.mode is Mode.LIVE
    assert table.record_replay_progress("n1", 3, 51.0) is None
    assert table.record_replay_complete("n1", 51.0) is None


def test_interrupted_replay_continues_on_the_next_link() -> None:
    table = linked_table(100)
    table.record_replay_progress("n1", 40, 1.0)
    table.record_disconnect("n1", LOST, 2.0, stopped=False)
    assert table.record_connect("n1", "zone", 60, 3.0) is None
    assert mode_of(table) is Mode.REPLAYING
    last = table.record_replay_complete("n1", 4.0)
    assert last is not None
    assert last.mode is Mode.LIVE


def test_replay_that_finished_while_disconnected_completes_on_the_next_link() -> None:
    table = linked_table(100)
    table.record_replay_progress("n1", 99, 1.0)
    table.record_disconnect("n1", LOST, 2.0, stopped=False)
    change = table.record_connect("n1", "zone", 0, 3.0)
    assert change is not None
    assert (change.mode, change.reason) == (Mode.LIVE, "replay_completed")


def test_scheduled_node_is_edge_cached_immediately_with_one_change_per_connection() -> None:
    table = ConnectivityTable(LIMITS)
    assert [change.mode for change in visit(table, 0.0)] == [Mode.EDGE_CACHED] * 2
    (change,) = visit(table, 105.0)
    assert (change.mode, change.interval_s, change.expected_s) == (Mode.EDGE_CACHED, 100.0, 210.0)


def test_missed_connection_is_overdue_and_silence_is_measured_from_its_due_time() -> None:
    table = ConnectivityTable(LIMITS)
    visit(table, -5.0, interval_s=5000.0)
    assert swept(table, 5499.0) == []
    (change,) = swept(table, 5500.0)
    assert (change.mode, change.reason, change.expected_s) == (Mode.AUTONOMOUS, "contact_overdue", 5000.0)
    assert swept(table, 5999.0) == []
    assert [change.mode for change in swept(table, 6000.0)] == [Mode.DISCONNECTED]


def test_long_scheduled_connection_is_recorded_once_and_expected_to_resume_if_lost() -> None:
    table = ConnectivityTable(LIMITS)
    visit(table, 0.0)
    table.record_connect("n1", "zone", 0, 100.0, interval_s=100.0)
    (lasts,) = swept(table, 160.0)
    assert (lasts.mode, lasts.expected_s) == (Mode.EDGE_CACHED, None)
    assert swept(table, 900.0) == []
    broken = table.record_disconnect("n1", LOST, 900.0, stopped=False)
    assert broken is not None
    assert (broken.reason, broken.expected_s) == ("connection_lost", 900.0)


def test_edge_cached_node_without_an_interval_becomes_live() -> None:
    table = ConnectivityTable(LIMITS)
    visit(table, 0.0)
    change = table.record_connect("n1", "zone", 0, 50.0)
    assert change is not None
    assert (change.mode, change.interval_s, change.expected_s) == (Mode.LIVE, None, None)


def test_domain_can_override_thresholds() -> None:
    table = ConnectivityTable(LIMITS, {"moon": Thresholds(autonomous_after_s=100.0)})
    for node, domain in (("n1", "zone"), ("n2", "moon")):
        table.record_connect(node, domain, 0, 0.0)
        table.record_disconnect(node, LOST, 0.0, stopped=False)
    assert [c.node for c in swept(table, 50.0)] == ["n1"]
    assert [c.node for c in swept(table, 100.0)] == ["n2"]


def test_recorded_mode_is_restored_with_a_grace_period_to_reconnect() -> None:
    table = ConnectivityTable(LIMITS)
    gone = Disconnect("failover_reconnect_timeout", "no link since")
    table.restore("n1", "zone", Mode.LIVE, None, None, 30.0, gone)
    assert swept(table, 29.0) == []
    (change,) = swept(table, 30.0)
    assert change.reason == "failover_reconnect_timeout"


@pytest.mark.parametrize(("expected_s", "overdue_s"), [(80.0, 180.0), (-10.0, 230.0)])
def test_restored_schedule_allows_an_extra_interval_for_a_possibly_missed_connection(
    expected_s: float, overdue_s: float
) -> None:
    table = ConnectivityTable(LIMITS)
    table.restore("n1", "zone", Mode.EDGE_CACHED, 0.0, 100.0, 30.0, LOST, expected_s)
    assert swept(table, overdue_s - 1) == []
    (change,) = swept(table, overdue_s)
    assert change.reason == "contact_overdue"


def test_replacement_link_is_not_a_scheduled_connection() -> None:
    table = linked_table()
    for second in range(1, 10):
        assert table.record_connect("n1", "zone", 0, float(second)) is None
    table.record_disconnect("n1", LOST, 10.0, stopped=False)
    (change,) = swept(table, 20.0)
    assert change.mode is Mode.AUTONOMOUS


def test_table_grows_and_reuses_rows() -> None:
    table = ConnectivityTable(LIMITS)
    for number in range(INITIAL_ROWS * 3):
        table.record_connect(f"n{number}", "zone", 0, 0.0)
    row = table.find_rows(["n7"])
    table.forget("n7")
    assert "n7" not in table
    table.record_connect("fresh", "zone", 0, 1.0)
    assert mode_of(table, "fresh") is Mode.LIVE
    assert len(table) == INITIAL_ROWS * 3
    assert table.find_rows(["fresh"]) == row
    table.forget("n7")


# Hysteresis.


@given(st.lists(st.floats(0.1, 9.9), min_size=1, max_size=60), st.floats(0.01, 5.0))
def test_flapping_within_the_grace_period_changes_nothing(gaps_s: list[float], stay_s: float) -> None:
    table = linked_table()
    now_s = 1.0
    for gap_s in gaps_s:
        table.record_disconnect("n1", LOST, now_s, stopped=False)
        assert swept(table, now_s + gap_s * 0.99) == []
        now_s += gap_s
        assert table.record_connect("n1", "zone", 0, now_s) is None
        assert swept(table, now_s) == []
        now_s += stay_s
    assert mode_of(table) is Mode.LIVE


@given(st.floats(10.5, 300.0), st.floats(0.1, 50.0), st.integers(5, 30))
def test_regular_flapping_is_not_mistaken_for_scheduled_connections(gap_s: float, stay_s: float, rounds: int) -> None:
    table = linked_table()
    now_s, changes = 0.0, []
    for _ in range(rounds):
        now_s += stay_s
        table.record_disconnect("n1", LOST, now_s, stopped=False)
        changes += swept(table, now_s + gap_s)
        now_s += gap_s
        back = table.record_connect("n1", "zone", 0, now_s)
        changes += [back] if back is not None else []
    assert [change.mode for change in changes] == [Mode.AUTONOMOUS, Mode.LIVE] * rounds


@given(st.lists(st.floats(0.71, 0.99), min_size=1, max_size=100), st.booleans())
def test_round_trip_times_between_the_thresholds_change_nothing(rtts_s: list[float], long: bool) -> None:
    table = linked_table()
    heartbeats(table, 5.0 if long else 0.8, 1.0, 40.0)
    before = mode_of(table)
    assert before is (Mode.DELAYED if long else Mode.LIVE)
    if long:
        heartbeats(table, 0.85, 42.0, 42.0)
    now_s = 44.0
    for rtt_s in rtts_s:
        measure(table, rtt_s, now_s)
        assert swept(table, now_s) == []
        now_s += 2.0


@given(st.lists(st.booleans(), min_size=10, max_size=80))
def test_oscillating_round_trip_times_are_debounced(swings: list[bool]) -> None:
    table = linked_table()
    moved_s = [0.0]
    for number, high in enumerate(swings):
        now_s = 2.0 * number
        measure(table, 5.0 if high else 0.1, now_s)
        moved_s += [change.at_s for change in swept(table, now_s)]
    assert all(b - a >= LIMITS.rtt_settle_s for a, b in itertools.pairwise(moved_s))


# The sweep against a model.


INTERVAL_S = 50.0


@dataclass
class Model:
    """A simple reference model of one node."""

    mode: Mode = Mode.UNKNOWN
    linked_s: float | None = None
    left_s: float | None = None
    seen_s: float = 0.0
    rtt_s: float | None = None
    turned_s: float | None = None
    expected_s: float | None = None
    history: list[tuple[Mode, float]] = field(default_factory=list)

    def move(self, evidence: LinkEvidence, now_s: float) -> None:
        transition = TRANSITIONS.get((self.mode, evidence))
        if transition is None:
            return
        self.mode, self.turned_s = transition.to, None
        if evidence in (LinkEvidence.LINKED_ON_SCHEDULE, LinkEvidence.CONNECTION_PROLONGED, LinkEvidence.STOPPED):
            self.expected_s = None
        self.history.append((transition.to, now_s))

    def link(self, now_s: float, visits: bool) -> None:
        self.linked_s, self.left_s, self.seen_s, self.turned_s = now_s, None, now_s, None
        self.expected_s = self.expected_s if visits else None
        self.move(LinkEvidence.LINKED_ON_SCHEDULE if visits else LinkEvidence.LINKED, now_s)

    def receive(self, rtt_s: float, now_s: float) -> None:
        self.seen_s = now_s
        self.rtt_s = rtt_s if self.rtt_s is None else self.rtt_s + RTT_WEIGHT * (rtt_s - self.rtt_s)

    def leave(self, now_s: float, stopped: bool) -> None:
        assert self.linked_s is not None
        self.linked_s, self.left_s, self.turned_s = None, now_s, None
        if stopped:
            self.move(LinkEvidence.STOPPED, now_s)
        elif self.mode is Mode.EDGE_CACHED:
            self.expected_s = now_s + INTERVAL_S
            self.move(LinkEvidence.CONNECTION_FINISHED, now_s)

    def sweep(self, now_s: float) -> None:
        if self.linked_s is None:
            self._sweep_absent(now_s)
        else:
            self._sweep_linked(now_s)

    def _sweep_absent(self, now_s: float) -> None:
        absent_s = now_s - self.left_s if self.left_s is not None else math.nan
        connect_s = CONNECT_ROUND_TRIPS * (self.rtt_s or 0)
        silent_s = now_s - max(self.seen_s, self.expected_s or 0.0)
        if self.mode in (Mode.LIVE, Mode.DELAYED):
            if absent_s >= LIMITS.autonomous_after_s + connect_s:
                self.move(LinkEvidence.LOST, now_s)
        elif self.mode is Mode.EDGE_CACHED:
            if self.expected_s is not None and now_s >= self.expected_s + (INTERVAL_S + connect_s):
                self.move(LinkEvidence.CONNECTION_OVERDUE, now_s)
        elif self.mode is Mode.AUTONOMOUS and silent_s >= LIMITS.disconnected_after_s:
            self.move(LinkEvidence.SILENT_TOO_LONG, now_s)

    def _sweep_linked(self, now_s: float) -> None:
        assert self.linked_s is not None
        if self.mode is Mode.EDGE_CACHED:
            if self.expected_s is not None and now_s - self.linked_s >= LIMITS.steady_after_s:
                self.move(LinkEvidence.CONNECTION_PROLONGED, now_s)
            return
        rtt_s = self.rtt_s if self.rtt_s is not None else math.nan
        long = self.mode is Mode.LIVE and rtt_s > LIMITS.delayed_rtt_s
        line_s = LIMITS.delayed_rtt_s * LIMITS.live_rtt_share
        short = self.mode is Mode.DELAYED and rtt_s < line_s
        if not long and not short:
            self.turned_s = None
            return
        self.turned_s = now_s if self.turned_s is None else self.turned_s
        if now_s - self.turned_s >= LIMITS.rtt_settle_s:
            self.move(LinkEvidence.ROUND_TRIP_LONG if long else LinkEvidence.ROUND_TRIP_SHORT, now_s)


STEP = st.tuples(
    st.sampled_from(["link", "visit", "leave", "stop", "hear", "wait"]),
    st.integers(0, 3),
    st.sampled_from([0.05, 0.8, 6.0]),
    st.sampled_from([0.0, 1.0, 7.0, 20.0, 70.0, 600.0]),
)


@given(st.lists(STEP, max_size=120))
def test_sweep_matches_a_per_node_model(steps: list[tuple[str, int, float, float]]) -> None:
    table = ConnectivityTable(LIMITS)
    models = [Model() for _ in range(4)]
    seen: list[list[tuple[Mode, float]]] = [[] for _ in models]
    now_s = 0.0

    def take(changes: list[ModeChange | None]) -> None:
        for change in changes:
            if change is not None:
                seen[int(change.node[1:])].append((change.mode, change.at_s))

    for action, number, rtt_s, wait_s in steps:
        node, model = f"n{number}", models[number]
        linked = model.linked_s is not None
        if action in ("link", "visit") and not linked:
            model.link(now_s, action == "visit")
            take([table.record_connect(node, "zone", 0, now_s, 0.0, INTERVAL_S * (action == "visit"))])
        elif action in ("leave", "stop") and linked:
            model.leave(now_s, action == "stop")
            gone = Disconnect("agent_stopped" if action == "stop" else "connection_lost", "")
            take([table.record_disconnect(node, gone, now_s, stopped=action == "stop", return_s=now_s + INTERVAL_S)])
        elif action == "hear" and linked:
            model.receive(rtt_s, now_s)
            table.record_heartbeat(node, rtt_s, 0, now_s)
        now_s += wait_s
        for node_model in models:
            node_model.sweep(now_s)
        take(list(swept(table, now_s)))
    assert seen == [model.history for model in models]


def test_sliced_sweep_finds_all_due_changes_while_the_table_grows() -> None:
    table = ConnectivityTable()
    gone = Disconnect("connection_lost", "")
    for number in range(SWEEP_BATCH_ROWS + 10):
        table.restore(f"n{number}", "zone", Mode.EDGE_CACHED, 0.0, 1e9, 0.0, gone)
    for node in ("n5", f"n{SWEEP_BATCH_ROWS + 5}"):
        table.restore(node, "zone", Mode.LIVE, 0.0, None, 0.0, gone)
    parts = table.sweep(1000.0)
    assert [change.node for change in next(parts)] == ["n5"]
    table.restore("late", "zone", Mode.LIVE, 0.0, None, 0.0, gone)
    [rest] = parts
    assert [change.node for change in rest] == [f"n{SWEEP_BATCH_ROWS + 5}", "late"]


@given(st.lists(st.tuples(st.sampled_from(["connect", "schedule", "disconnect", 0.1, 0.8, 20.0]), st.integers(0, 70))))
def test_skipping_unneeded_sweeps_delays_no_change(steps: list[tuple[str | float, int]]) -> None:
    limits, horizon_s, now_s = replace(LIMITS, disconnected_after_s=50.0), 10, 0
    eager, lazy = ConnectivityTable(limits), ConnectivityTable(limits)
    for step, pause_s in steps:
        for table in (eager, lazy):
            if isinstance(step, float):
                table.record_heartbeat("n1", step, 0, now_s)
            elif step == "disconnect":
                table.record_disconnect("n1", LOST, now_s, stopped=False)
            else:
                table.record_connect("n1", "zone", 0, now_s, interval_s=20.0 if step == "schedule" else 0.0)
        for _ in range(pause_s):
            now_s += 1
            is_due = lazy.needs_sweep or now_s % horizon_s == 0
            changes = [change for part in lazy.sweep(now_s, horizon_s) for change in part] if is_due else []
            assert changes == swept(eager, now_s)
