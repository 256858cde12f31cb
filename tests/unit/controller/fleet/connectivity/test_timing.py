"""Tests how heartbeat timing and its thresholds scale with the number of nodes."""

from hypothesis import given
from hypothesis import strategies as st

from controller.config.sections import AgentsSection, LogSection
from controller.fleet.connectivity.spectrum import Mode, Thresholds
from controller.fleet.connectivity.table import ConnectivityTable, Disconnect
from controller.fleet.connectivity.timing import MAX_DETECTION_S, LinkTiming
from souverix.node.link.dialling import MAX_SPREAD_S
from souverix.node.link.link import MAX_HEARTBEAT_FRACTION, MAX_SILENCE_LIMIT_S


def timing_of(nodes: int, lease_ttl_s: float = LogSection().lease_ttl_s) -> LinkTiming:
    agents = AgentsSection()
    return LinkTiming(nodes, agents.heartbeat_interval_s, agents.max_heartbeats_per_s, lease_ttl_s)


def modes(table: ConnectivityTable, now_s: float) -> list[Mode]:
    return [change.mode for changes in table.sweep(now_s) for change in changes]


def large_zone() -> ConnectivityTable:
    table = ConnectivityTable()
    table.apply_timing(timing_of(10_000))
    table.record_connect("n1", "zone", 0, 0.0)
    return table


@given(st.integers(0, 625))
def test_a_small_zone_keeps_the_configured_times(nodes: int) -> None:
    timing = timing_of(nodes)
    assert (timing.interval_s, timing.node_silence_s, timing.leader_silence_s) == (2.5, 7.5, 5.0)
    assert timing.adapt_thresholds(Thresholds()) == Thresholds()


@given(st.integers(0, 10**6), st.floats(1, 60))
def test_agents_can_meet_every_timing_for_any_lease_duration(nodes: int, lease_ttl_s: float) -> None:
    timing = timing_of(nodes, lease_ttl_s)
    assert timing.interval_s == timing_of(nodes).interval_s
    assert timing.interval_s <= MAX_HEARTBEAT_FRACTION * timing.leader_silence_s + 1e-9
    assert lease_ttl_s <= timing.leader_silence_s <= MAX_SILENCE_LIMIT_S
    assert timing.spread_s <= MAX_SPREAD_S
    assert timing.leader_silence_s + timing.spread_s <= timing.failover_s
    assert timing.node_silence_s + timing.adapt_thresholds(Thresholds()).autonomous_after_s <= MAX_DETECTION_S


def test_assigned_heartbeat_interval_does_not_make_a_node_autonomous() -> None:
    table = large_zone()
    table.record_disconnect("n1", Disconnect("connection_lost", ""), 0.0, stopped=False)
    assert modes(table, timing_of(10_000).spread_s + 1) == []
    assert modes(table, 43.0) == [Mode.AUTONOMOUS]


def test_slow_link_marks_a_node_delayed_but_one_late_heartbeat_does_not() -> None:
    table, seen = large_zone(), []
    rtts_s = [5.0, 0.01, 0.01, 0.01, 1.5, 1.5, 1.5, 1.5]
    for second in range(40 * len(rtts_s)):
        if second % 40 == 0:
            table.record_heartbeat("n1", rtts_s[second // 40], 0, second)
        seen += [(second, mode) for mode in modes(table, second)]
    assert seen == [(4 * 40 + 85, Mode.DELAYED)]
