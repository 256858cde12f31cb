from federation.events.clock import MAX_AHEAD_MS, ms_to_hlc
from federation.rules.stream_index import StreamIndex
from federation.sync.lag import RateMeter, sync_debt


def index() -> StreamIndex:
    found = StreamIndex()
    found.add(3, 10, 1000, {"policy": 2, "message": 1}, ms_to_hlc(900))
    found.add(4, 12, 2000, {"config": 1}, ms_to_hlc(800))
    found.add(9, 15, 3000, {"message": 5}, ms_to_hlc(9_000))
    return found


def test_event_is_located_in_its_commit() -> None:
    assert [index().find_offset(n) for n in (1, 3, 4, 5, 9, 10)] == [10, 10, 12, 15, 15, None]
    assert [index().commit_time_ms(n) for n in (1, 4, 9, 10)] == [1000, 2000, 3000, None]


def test_timestamps_are_monotonic_per_stream_and_capped_by_arrival_time() -> None:
    found = index()
    assert [found.batch_timestamp(batch) for batch in (-1, 0, 1, 2)] == [
        0,
        ms_to_hlc(900),
        ms_to_hlc(900),
        ms_to_hlc(3000 + MAX_AHEAD_MS),
    ]
    assert found.clamp_timestamp(1, ms_to_hlc(800)) == ms_to_hlc(900)
    assert found.clamp_timestamp(2, ms_to_hlc(2000)) == ms_to_hlc(2000)
    assert [found.first_batch_after(ms_to_hlc(ms)) for ms in (0, 900, 9000)] == [0, 2, 3]
    assert [found.find_batch(n) for n in (1, 3, 4, 9, 10)] == [0, 0, 1, 2, 3]


def test_commit_maps_to_its_last_event() -> None:
    assert [index().last_sequence_in_commit(offset) for offset in (9, 10, 11, 12, 15, 16)] == [
        None,
        3,
        None,
        4,
        9,
        None,
    ]


def test_events_after_a_position_are_counted_by_kind() -> None:
    assert index().counts_after(0) == {"message": 6, "config": 1, "policy": 2, "version": 0}
    assert index().counts_after(3) == {"message": 5, "config": 1, "policy": 0, "version": 0}
    assert sum(index().counts_after(9).values()) == 0
    assert sum(StreamIndex().counts_after(0).values()) == 0


def test_peer_in_sync_has_no_debt() -> None:
    debt = sync_debt(None, {"message": 0}, 100.0, 5000)
    assert (debt.behind_ms, debt.events, debt.estimated_duration_ms) == (0, 0, None)


def test_debt_age_uses_the_oldest_event_and_duration_uses_the_rate() -> None:
    debt = sync_debt(1000, {"message": 5, "config": 1}, 2.0, 5000)
    assert (debt.behind_ms, debt.events, debt.estimated_duration_ms) == (4000, 6, 3000)


def test_duration_is_unknown_without_a_rate() -> None:
    assert sync_debt(1000, {"message": 5}, 0.0, 5000).estimated_duration_ms is None


def test_debt_is_not_negative_after_a_backward_clock_jump() -> None:
    assert sync_debt(9000, {"message": 5}, 0.0, 5000).behind_ms == 0


def test_rate_needs_two_samples_and_follows_changes_slowly() -> None:
    meter = RateMeter()
    meter.add(100, 1000)
    assert meter.rate_events_per_s == 0.0
    meter.add(100, 2000)
    assert meter.rate_events_per_s == 100.0
    meter.add(200, 3000)
    assert meter.rate_events_per_s == 120.0


def test_rate_ignores_samples_without_events_or_time() -> None:
    meter = RateMeter()
    meter.add(100, 1000)
    meter.add(100, 2000)
    meter.add(100, 2000)
    meter.add(0, 2500)
    assert meter.rate_events_per_s == 100.0
