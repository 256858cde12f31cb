"""Decides which route to a controller to dial next, and when. This module does no I/O; callers pass in the time.

Attempts are staggered as in RFC 8305 ("Happy Eyeballs"): if one attempt hangs, the next starts in parallel. Unlike in
the RFC, an attempt includes the TLS handshake, which is the most expensive work that a controller does for a node. The
delays are therefore longer, and other transports (IPv4, IPv6 or proxy) to the same host name wait while the last
working transport is being tried.

Invariant: a route has at most one running attempt, and a caller reconnects without backoff only while the current round
has an untried route.

For example, replica A hangs, B is a standby and C is the leader. The attempt to A starts at 0 s, and the attempt to B
at 2 s. B connects and rejects the caller with a hint to C, so C is dialled immediately. If no route is left to try, the
round ends and the caller backs off.
"""

import itertools
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from souverix.dial.proxies import Proxy, parse_ip, split_host_port

#: Minimum and maximum delay in seconds before the next attempt starts. The delay scales with the last handshake time.
MIN_STAGGER_S = 2.0
MAX_STAGGER_S = 20.0

#: Head start in seconds for the last working transport, before another transport to the same host name is tried.
OTHER_TRANSPORT_DELAY_S = 30.0

#: Maximum number of IP addresses dialled per host name. A controller has a few replicas with up to two addresses each.
MAX_TARGETS = 16

#: Maximum number of routes and addresses in the history. Without a limit, DNS changes would grow it forever.
MAX_HISTORY_ENTRIES = 256

_LEADER_HINT_PATTERN = re.compile(r"([A-Za-z0-9][A-Za-z0-9._-]{0,252}|\[[0-9A-Fa-f:.]{2,45}\]):([1-9][0-9]{0,4})")


@dataclass(frozen=True, slots=True)
class Route:
    """A network path to one server.

    `address` is the configured HOST:PORT, whose host name TLS verifies. `target` is the address actually dialled: a
    resolved IP address, the proxy's CONNECT target, or an address from a leader hint.
    """

    address: str
    target: str
    proxy: Proxy | None = None
    is_hinted: bool = False

    @property
    def transport(self) -> str:
        """The transport: "proxy", "IPv4" or "IPv6". All transports for a host name usually reach the same servers."""
        return "proxy" if self.proxy else "IPv6" if self.target.startswith("[") else "IPv4"

    def __str__(self) -> str:
        text = self.address if self.target == self.address else f"{self.address} ({self.target})"
        return f"{text} via proxy {self.proxy.address}" if self.proxy else text


def routes_to(address: str, targets: Sequence[str], is_hinted: bool = False) -> list[Route]:
    """Returns direct routes to the resolved addresses, alternating between IPv6 and IPv4 (RFC 8305, section 4)."""
    by_transport: dict[str, list[Route]] = {}
    for target in dict.fromkeys(targets):
        route = Route(address, target, None, is_hinted)
        by_transport.setdefault(route.transport, []).append(route)
    interleaved_routes = itertools.chain.from_iterable(itertools.zip_longest(*by_transport.values()))
    return list(filter(None, interleaved_routes))[:MAX_TARGETS]


def is_usable_hint(hint: str, standby_route: Route, uses_tls: bool) -> bool:
    """Returns whether it is safe and useful to dial the leader address that a standby suggested.

    The hint is untrusted, so a remote address requires TLS. A loopback address is usable only if the standby was also
    reached over loopback. A wildcard address does not identify a host and is never usable.
    """
    match = _LEADER_HINT_PATTERN.fullmatch(hint)
    if not match or int(match[2]) > 65535:
        return False
    ip = parse_ip(split_host_port(hint)[0])
    if ip is not None and ip.is_unspecified:
        return False
    return _is_loopback(standby_route.target) and not standby_route.proxy if _is_loopback(hint) else uses_tls


def _is_loopback(address: str) -> bool:
    host, _ = split_host_port(address)
    ip = parse_ip(host)
    return host == "localhost" if ip is None else ip.is_loopback


class RouteHistory:
    """Records the results of past attempts and ranks routes accordingly.

    A round is a series of consecutive connections that the server rejects. Each route is tried once per round.
    """

    def __init__(self) -> None:
        #: Duration of the last handshake in seconds, or 0 if there has been none.
        self.handshake_s = 0.0
        #: The leader address that a standby suggested, and the configured address of that standby.
        self.hint: tuple[str, str] | None = None
        self._working_transports: dict[str, str] = {}
        self._counter = itertools.count(1)
        self._rejections: dict[Route | str, int] = {}
        self._failures: dict[Route | str, int] = {}
        self._routes_in_round: set[Route] = set()
        self._round_continues = False

    @property
    def stagger_s(self) -> float:
        """The delay in seconds before the second attempt starts."""
        return min(max(2 * self.handshake_s, MIN_STAGGER_S), MAX_STAGGER_S)

    def start_connection(self) -> frozenset[Route]:
        """Starts a new connection and returns the routes already tried in this round."""
        if not self._round_continues:
            self._routes_in_round.clear()
        self._round_continues = False
        return frozenset(self._routes_in_round)

    def sort_routes(self, routes: Sequence[Route]) -> list[Route]:
        """Returns the routes sorted with the most promising first. The sort is stable.

        A configured route that matches the leader hint comes first. Any other hinted route comes after the configured
        addresses that have not rejected the caller, because the operator chose those to be reachable from this host.
        """
        configured_targets = {route.target for route in routes if not route.is_hinted}
        hinted_targets = {route.target for route in routes if route.is_hinted}

        def rank(route: Route) -> tuple[int, ...]:
            is_leader = route.target in hinted_targets and not route.is_hinted
            return (
                not (is_leader and not self._is_detour(route)),
                0 if route.is_hinted else self._rejections.get(route.address, 0),
                route.is_hinted,
                self._failures.get(route.address, 0),
                self._is_detour(route),
                route.transport != self._working_transports.get(route.address),
                self._rejections.get(route, 0),
                self._failures.get(route, 0),
            )

        return sorted(
            (candidate for candidate in routes if not (candidate.is_hinted and candidate.target in configured_targets)),
            key=rank,
        )

    def is_other_transport(self, route: Route, running_route: Route) -> bool:
        """Returns whether `route` duplicates `running_route` over a different transport (IPv4, IPv6
        or proxy).

        Always false unless `running_route` uses the transport that last worked for the address.
        """
        return route.address == running_route.address and (
            route.transport != running_route.transport == self._working_transports.get(running_route.address)
        )

    def record_success(self, route: Route, handshake_s: float) -> None:
        """Records a successful handshake."""
        self.handshake_s = handshake_s
        self._working_transports[route.address] = route.transport
        self._failures.pop(route, None)
        self._failures.pop(route.address, None)

    def record_failure(self, route: Route) -> None:
        """Records a failed connection attempt."""
        self._record(self._failures, route)
        self._routes_in_round.add(route)

    def record_overtaken(self, route: Route) -> None:
        """Records that a route lost to an attempt that started later. The route can still be used in this round."""
        self._record(self._failures, route)

    def record_disconnect(self, route: Route) -> None:
        """Records that an established connection closed. Its route is demoted, as the server may have lost
        leadership.
        """
        self.hint = None
        self._record(self._rejections, route)

    def record_rejection(self, route: Route, hint: str, routes: Sequence[Route]) -> bool:
        """Records that a server rejected the caller.

        Returns True if an untried route or a new leader `hint` remains, so the caller can reconnect without backoff.
        """
        is_repeated = route in self._routes_in_round
        # Follow at most one hint, because a chain of hints could keep the caller reconnecting without backoff.
        hint = "" if route.is_hinted else hint
        is_new_hint = bool(hint) and (self.hint is None or self.hint[0] != hint)
        self.hint = (hint, route.address) if hint else None
        self._record(self._rejections, route)
        self._routes_in_round.add(route)
        is_new_hint &= not any(
            hint in (tried_route.address, tried_route.target) for tried_route in self._routes_in_round
        )
        has_untried_route = any(
            candidate not in self._routes_in_round and not self._is_detour(candidate)
            for candidate in self.sort_routes(routes)
        )
        self._round_continues = not is_repeated and (has_untried_route or is_new_hint)
        return self._round_continues

    def _is_detour(self, route: Route) -> bool:
        """Returns whether the route uses a proxy although the address is reached directly, or vice versa."""
        return bool(route.proxy) != (self._working_transports.get(route.address) == "proxy")

    def _record(self, table: dict[Route | str, int], route: Route) -> None:
        if len(table) >= MAX_HISTORY_ENTRIES:
            table.clear()
        table[route] = table[route.address] = next(self._counter)


class ConnectionRace:
    """Schedules the attempts for one connection.

    Times are monotonic seconds. `max_stagger_s` caps the delay between attempts for callers with a short timeout.
    """

    def __init__(self, history: RouteHistory, max_stagger_s: float = math.inf) -> None:
        self._history = history
        self._stagger_s = min(history.stagger_s, max_stagger_s)
        self._max_stagger_s = min(max(self._stagger_s, MAX_STAGGER_S / 2), max_stagger_s)
        #: Routes already tried, oldest first.
        self._tried_routes = dict.fromkeys(history.start_connection())
        self._next_s: float | None = None
        self._has_failure = False

    def record_failure(self, route: Route) -> None:
        """Records a failed attempt, which lets the next route start immediately."""
        self._history.record_failure(route)
        self._tried_routes[route] = None
        self._has_failure = True

    def next_timer_s(self, attempt_start_times: Mapping[Route, float], now_s: float) -> float:
        """Returns when `next_route` must be called again, unless an attempt fails or a route appears before then."""
        times_s = [start_s + OTHER_TRANSPORT_DELAY_S for start_s in attempt_start_times.values()]
        if self._next_s is not None:
            times_s.append(self._next_s)
        return min((time_s for time_s in times_s if time_s > now_s), default=math.inf)

    def next_route(
        self, routes: Sequence[Route], attempt_start_times: Mapping[Route, float], now_s: float
    ) -> Route | None:
        """Returns the route to dial now, or None. `attempt_start_times` maps each running attempt to its start time.

        Routes that were already tried are retried while another attempt hangs, because a standby may have become the
        leader. The connection has failed if this returns None and no attempt is running.
        """
        sorted_routes = self._history.sort_routes(routes)
        if self._next_s is None:
            # If the best route has an attempt left over from the previous race, give that attempt its head start.
            is_best_running = bool(sorted_routes) and sorted_routes[0] in attempt_start_times
            self._next_s = now_s + self._stagger_s if is_best_running else now_s
        is_due = now_s >= self._next_s
        candidates = []
        if is_due or self._has_failure or not attempt_start_times:
            candidates += [
                candidate
                for candidate in sorted_routes
                if candidate not in self._tried_routes and candidate not in attempt_start_times
            ]
        if is_due and attempt_start_times:
            candidates += [
                candidate
                for candidate in self._tried_routes
                if candidate in sorted_routes and candidate not in attempt_start_times
            ]
        routes_with_head_start = [
            active_route
            for active_route, start_s in attempt_start_times.items()
            if now_s < start_s + OTHER_TRANSPORT_DELAY_S
        ]
        for route in candidates:
            if not any(
                self._history.is_other_transport(route, active_route) for active_route in routes_with_head_start
            ):
                if attempt_start_times and is_due:
                    self._stagger_s = min(2 * self._stagger_s, self._max_stagger_s)
                self._next_s, self._has_failure = now_s + self._stagger_s, False
                self._tried_routes.pop(route, None)
                return route
        return None
