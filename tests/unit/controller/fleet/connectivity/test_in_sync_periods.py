"""Tests the history of periods in which a link was in sync."""

from controller.fleet.connectivity.peer_links import MAX_SPANS, InSyncPeriod, append_period, known_until_s


def test_freshness_beyond_a_link_uses_the_last_sufficiently_long_period() -> None:
    spans = [InSyncPeriod(0, 100), InSyncPeriod(110, 115)]
    assert known_until_s(spans, 0) == 115
    assert known_until_s(spans, 12) == 88
    assert known_until_s(spans, 200) is None


def test_flapping_link_does_not_evict_the_longest_period() -> None:
    spans: list[InSyncPeriod] = [InSyncPeriod(0, 100)]
    for start_s in range(200, 300, 2):
        spans = append_period(spans, InSyncPeriod(start_s, start_s + 1 - start_s / 1000))
    assert len(spans) == MAX_SPANS
    assert known_until_s(spans, 12) == 88
    assert known_until_s(spans, 0) == spans[-1].until_s
    assert append_period(spans, InSyncPeriod(300, 500)) == [InSyncPeriod(300, 500)]
