from collections.abc import Collection, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from souverix.dial.proxies import Proxy
from souverix.dial.routes import (
    MAX_TARGETS,
    MIN_STAGGER_S,
    OTHER_TRANSPORT_DELAY_S,
    ConnectionRace,
    Route,
    RouteHistory,
    is_usable_hint,
    routes_to,
)

NAME = "hub.example:7400"
A, B, C = routes_to(NAME, ["10.0.0.1:7400", "10.0.0.2:7400", "10.0.0.3:7400"])
A6 = Route(NAME, "[fd00::1]:7400")
PROXIED = Route(NAME, NAME, Proxy("proxy.example:3128"))


def starts(
    history: RouteHistory, routes: Sequence[Route], for_s: int, failing: Collection[Route] = ()
) -> list[tuple[float, Route]]:
    """When each attempt starts, if the `failing` ones fail at once and all others hang."""
    race, running, started = ConnectionRace(history), dict[Route, float](), []
    for now_s in range(for_s):
        while (route := race.next_route(routes, running, now_s)) is not None:
            started.append((float(now_s), route))
            if route in failing:
                race.record_failure(route)
            else:
                running[route] = now_s
    return started


def test_resolved_addresses_alternate_ip_families_and_are_limited() -> None:
    assert routes_to(NAME, [A.target, B.target, A.target, A6.target]) == [A, A6, B]
    assert len(routes_to(NAME, [f"10.0.0.{n}:1" for n in range(99)])) == MAX_TARGETS


def test_next_route_is_raced_against_a_hung_route_that_is_not_restarted() -> None:
    assert starts(RouteHistory(), [A, B, C], 120) == [(0, A), (MIN_STAGGER_S, B), (3 * MIN_STAGGER_S, C)]


def test_a_route_that_fails_delays_nothing() -> None:
    assert starts(RouteHistory(), [A, B, PROXIED], 1, failing={A, B}) == [(0, A), (0, B), (0, PROXIED)]


def test_failed_route_is_retried_while_another_hangs() -> None:
    assert [at_s for at_s, route in starts(RouteHistory(), [A, B], 35, {B}) if route == B] == [2, 6, 14, 24, 34]


def test_known_slow_link_gets_a_single_handshake() -> None:
    history = RouteHistory()
    history.record_success(A, handshake_s=4)
    assert starts(history, [A, B], 8) == [(0, A)]


def test_overloaded_controller_is_not_dialed_over_a_second_route() -> None:
    history = RouteHistory()
    history.record_success(A, handshake_s=0.01)
    history.record_disconnect(A)
    assert starts(history, [A6, A, PROXIED], 31) == [(0, A), (OTHER_TRANSPORT_DELAY_S, A6)]


def test_the_direct_route_comes_before_the_proxy() -> None:
    assert RouteHistory().sort_routes([PROXIED, A])[0] == A


def test_standby_rejections_do_not_switch_the_client_to_the_proxy() -> None:
    history, routes = RouteHistory(), [A, B, PROXIED]
    history.record_success(A, 0.01)
    assert [history.record_rejection(route, "", routes) for route in (A, B)] == [True, False]
    assert history.sort_routes(routes) == routes


def test_hint_prioritizes_a_configured_route_or_appends_a_new_one() -> None:
    history, other = RouteHistory(), Route("other.example:7400", "10.0.1.1:7400")
    assert history.record_rejection(A, C.target, [A, B, C])
    assert history.sort_routes([A, B, C, *routes_to(NAME, [C.target], is_hinted=True)]) == [C, B, A]
    (unknown,) = routes_to(NAME, ["10.9.9.9:7400"], is_hinted=True)
    assert history.sort_routes([A, other, unknown]) == [other, unknown, A]


def test_round_ends_when_a_standby_hints_at_a_dead_leader() -> None:
    """Otherwise there is nothing left to dial, and the caller gets "no address" instead of the standby's answer."""
    history = RouteHistory()
    for routes in ([A, B], [A, B, *routes_to(NAME, [A.target], is_hinted=True)]):
        ConnectionRace(history).record_failure(A)
        history.record_success(B, 0.01)
        assert not history.record_rejection(B, A.target, routes)


@pytest.mark.parametrize(
    ("hint", "uses_tls", "is_usable"),
    [
        ("10.0.0.2:7400", True, True),
        ("replica-2.example:7400", True, True),
        ("10.0.0.2:7400", False, False),
        ("0.0.0.0:7400", True, False),
        ("[::]:7400", True, False),
        ("127.0.0.1:7400", True, False),
        ("unix:/run/some.sock:1", True, False),
        ("a\r\nHeader: x:1", True, False),
        ("hub.example:99999", True, False),
        ("", True, False),
    ],
)
def test_hint_is_validated(hint: str, uses_tls: bool, is_usable: bool) -> None:
    assert is_usable_hint(hint, A, uses_tls) == is_usable


@given(st.lists(st.integers(1, 9), min_size=12, max_size=12), st.integers(1, 4))
def test_round_terminates_and_tries_every_listener_regardless_of_hints(hints: list[int], count: int) -> None:
    history, asked = RouteHistory(), []
    configured = routes = routes_to(NAME, [f"10.0.0.{n + 1}:7400" for n in range(count)])
    for hint in (f"10.0.0.{n}:7400" for n in hints):
        route = ConnectionRace(history).next_route(routes, {}, 0)
        if route is None:
            break
        asked.append(route)
        history.record_success(route, 0.01)
        if not history.record_rejection(route, hint, routes):
            break
        routes = configured + routes_to(NAME, history.hint[:1] if history.hint else (), is_hinted=True)
    assert set(configured) <= set(asked)
    assert len(asked) == len(set(asked)) <= 2 * count
