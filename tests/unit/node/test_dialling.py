from souverix.node.link.dialling import (
    INITIAL_BACKOFF_S,
    MAX_BACKOFF_S,
    MAX_RETRY_AFTER_S,
    MAX_SPREAD_S,
    NEXT_ADDRESS_PAUSE_S,
    RETRY_AFTER_JITTER,
    DialPlan,
)


def most() -> float:
    return 1.0


def fail(plan: DialPlan, now_s: float, retry_after_s: float | None = None) -> tuple[str, ...]:
    addresses = plan.next().addresses
    plan.record_close(addresses[0], now_s, steady=False, retry_after_s=retry_after_s)
    return addresses


def test_first_dial_is_immediate() -> None:
    assert DialPlan(["a", "b"], most).next().not_before_s == 0


def test_backoff_is_short_within_a_round_and_grows_between_rounds() -> None:
    plan = DialPlan(["a", "b", "c"], most)
    pauses = []
    for turn in range(7):
        plan.has_other_route = turn % 3 < 2
        assert fail(plan, 10.0) == ("a", "b", "c")
        pauses.append(plan.next().not_before_s - 10.0)
    short, first = NEXT_ADDRESS_PAUSE_S, INITIAL_BACKOFF_S
    expected = [short, short, first, short, short, 2 * first, short]
    assert [round(pause, 6) for pause in pauses] == expected


def test_backoff_is_capped_and_shrinks_after_a_stable_connection() -> None:
    plan = DialPlan(["a"], most)
    for _ in range(40):
        fail(plan, 0.0)
    assert plan.next().not_before_s == MAX_BACKOFF_S
    plan.record_close("a", 0.0, steady=True, retry_after_s=None)
    assert plan.next().not_before_s == INITIAL_BACKOFF_S


def test_jitter_covers_the_whole_backoff_interval() -> None:
    plan = DialPlan(["a"], lambda: 0.125)
    fail(plan, 0.0)
    assert plan.next().not_before_s == INITIAL_BACKOFF_S / 8


def test_address_is_skipped_during_its_retry_after_period() -> None:
    plan = DialPlan(["a", "b"], lambda: 0.0)
    fail(plan, 0.0, retry_after_s=20.0)
    assert [fail(plan, 1.0) for _ in range(3)] == [("b",)] * 3


def test_retry_after_for_the_only_address_is_honored_with_jitter_and_a_cap() -> None:
    plan = DialPlan(["a"], most)
    fail(plan, 0.0, retry_after_s=20.0)
    assert plan.next().not_before_s == 20.0 * (1 + RETRY_AFTER_JITTER)
    fail(plan, 0.0, retry_after_s=1e9)
    assert plan.next().not_before_s == MAX_RETRY_AFTER_S * (1 + RETRY_AFTER_JITTER)


def test_reconnects_are_spread_over_the_controllers_window() -> None:
    chances = [0.0, 0.5, 1.0]
    plans = [DialPlan(["a", "b"], iter([rng] * 2).__next__) for rng in chances]
    for plan in plans:
        plan.set_reconnect_spread(20.0)
        plan.record_close("a", 100.0, steady=True, retry_after_s=None)
    assert [round(plan.next().not_before_s) for plan in plans] == [100, 110, 120]


def test_spread_applies_between_rounds_only() -> None:
    plan = DialPlan(["a", "b"], most)
    plan.set_reconnect_spread(20.0)
    plan.has_other_route = True
    fail(plan, 0.0)
    assert plan.next().not_before_s == NEXT_ADDRESS_PAUSE_S
    fail(plan, 0.0)
    assert plan.next().not_before_s == INITIAL_BACKOFF_S + 20.0


def test_node_specific_retry_after_is_not_spread() -> None:
    plan = DialPlan(["a"], lambda: 0.0)
    plan.set_reconnect_spread(20.0)
    plan.record_close("a", 0.0, steady=True, retry_after_s=3.0)
    assert plan.next().not_before_s == 3.0


def test_spread_window_is_capped() -> None:
    plan = DialPlan(["a"], most)
    plan.set_reconnect_spread(1e9)
    fail(plan, 0.0)
    assert plan.next().not_before_s == INITIAL_BACKOFF_S + MAX_SPREAD_S
