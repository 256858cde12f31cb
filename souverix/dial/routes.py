"""Decides which route to a controller is dialled next, and when. It is sans-IO: the time is an argument.

Attempts are staggered as in RFC 8305 ("Happy Eyeballs"): if one hangs, the next starts beside it. Here an attempt
includes TLS, which is the most expensive thing that a controller does for a node. So the delays are longer than the
RFC's, and a second way to the same machines is held back while the way that worked last is being tried.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from souverix.dial.proxies import Proxy, ip_of, split

#: Least and longest time, in seconds, for which an attempt runs alone. Between them, it follows the last handshake.
MIN_STAGGER_S = 2.0
MAX_STAGGER_S = 20.0

#: Time in seconds for which the way that worked last runs alone, before another one to the same name starts.
OTHER_WAY_DELAY_S = 30.0

#: Most IP addresses of one name that are dialled. A controller has a few replicas, each with two at most.
MAX_TARGETS = 16

#: Routes and addresses whose outcome is remembered. The addresses of a name change over the years.
MAX_REMEMBERED = 256

_HINT = re.compile(r"([A-Za-z0-9][A-Za-z0-9._-]{0,252}|\[[0-9A-Fa-f:.]{2,45}\]):([1-9][0-9]{0,4})")


@dataclass(frozen=True, slots=True)
class Route:
    """One way to one listener.

    `address` is the configured HOST:PORT, whose name TLS checks. `target` is dialled: one of its IP addresses, what the
    proxy is asked for, or what a hint led to.
    """

    address: str
    target: str
    proxy: Proxy | None = None
    is_hinted: bool = False

    @property
    def way(self) -> str:
        """The proxy, or the family of IP. The ways of one name usually lead to the same machines."""
        return "proxy" if self.proxy else "IPv6" if self.target.startswith("[") else "IPv4"

    def __str__(self) -> str:
        text = self.address if self.target == self.address else f"{self.address} ({self.target})"
        return f"{text} through the proxy {self.proxy.address}" if self.proxy else text


def routes_to(address: str, targets: Sequence[str], is_hinted: bool = False) -> list[Route]:
    """Returns the direct routes to the IP addresses of a name, with the two families in turn (RFC 8305, 4)."""
    by_way: dict[str, list[Route]] = {}
    for target in dict.fromkeys(targets):
        route = Route(address, target, None, is_hinted)
        by_way.setdefault(route.way, []).append(route)
    in_turn = itertools.chain.from_iterable(itertools.zip_longest(*by_way.values()))
    return list(filter(None, in_turn))[:MAX_TARGETS]


def is_usable_hint(hint: str, giver: Route, uses_tls: bool) -> bool:
    """Tells whether the address that a standby names as the leader's may be dialled.

    It may be anything, so only TLS makes it safe. A leader that listens on loopback can be reached only from its own
    machine, and one that listens on all interfaces does not say where it is.
    """
    parts = _HINT.fullmatch(hint)
    if not parts or int(parts[2]) > 65535:
        return False
    ip = ip_of(split(hint)[0])
    if ip is not None and ip.is_unspecified:
        return False
    return _is_loopback(giver.target) and not giver.proxy if _is_loopback(hint) else uses_tls


def _is_loopback(address: str) -> bool:
    host, _ = split(address)
    ip = ip_of(host)
    return host == "localhost" if ip is None else ip.is_loopback


class History:
    """What earlier attempts have shown, and the order of routes that follows from it.

    A round is a series of connections that end with a refusal. Each route gets one turn in it.
    """

    def __init__(self) -> None:
        #: How long the last handshake took, in seconds. 0 before the first.
        self.handshake_s = 0.0
        #: The address that a standby has named as the leader's, and the configured address of that standby.
        self.hint: tuple[str, str] | None = None
        self._ways: dict[str, str] = {}
        self._counter = itertools.count(1)
        self._refusals: dict[Route | str, int] = {}
        self._failures: dict[Route | str, int] = {}
        self._round: set[Route] = set()
        self._round_goes_on = False

    @property
    def stagger_s(self) -> float:
        """For how long the first attempt runs alone."""
        return min(max(2 * self.handshake_s, MIN_STAGGER_S), MAX_STAGGER_S)

    def begin(self) -> frozenset[Route]:
        """Begins a connection. Returns the routes that have had their turn in this round."""
        if not self._round_goes_on:
            self._round.clear()
        self._round_goes_on = False
        return frozenset(self._round)

    def ordered(self, routes: Sequence[Route]) -> list[Route]:
        """Returns the routes, the most promising first. Among equals, their order stays.

        A hint that leads to a configured route moves it to the front. Any other hint comes after the configured
        addresses that have not refused, because those were chosen to be reachable from here.
        """
        configured = {route.target for route in routes if not route.is_hinted}
        hinted = {route.target for route in routes if route.is_hinted}

        def rank(route: Route) -> tuple[int, ...]:
            is_leader = route.target in hinted and not route.is_hinted
            return (
                not (is_leader and not self._is_detour(route)),
                0 if route.is_hinted else self._refusals.get(route.address, 0),
                route.is_hinted,
                self._failures.get(route.address, 0),
                self._is_detour(route),
                route.way != self._ways.get(route.address),
                self._refusals.get(route, 0),
                self._failures.get(route, 0),
            )

        return sorted((r for r in routes if not (r.is_hinted and r.target in configured)), key=rank)

    def is_other_way(self, route: Route, running: Route) -> bool:
        """Tells whether `running` takes the way that worked last, and `route` another way to the same name."""
        return route.address == running.address and (
            route.way != running.way == self._ways.get(running.address)
        )

    def connected(self, route: Route, handshake_s: float) -> None:
        """Notes a complete handshake."""
        self.handshake_s = handshake_s
        self._ways[route.address] = route.way
        self._failures.pop(route, None)
        self._failures.pop(route.address, None)

    def failed(self, route: Route) -> None:
        """Notes that a route could not be connected."""
        self._note(self._failures, route)
        self._round.add(route)

    def overtaken(self, route: Route) -> None:
        """Notes that a route is slower than one that started later. It keeps its turn."""
        self._note(self._failures, route)

    def ended(self, route: Route) -> None:
        """Notes the end of a connection that was served. The others come first next time: it may be a former leader."""
        self.hint = None
        self._note(self._refusals, route)

    def refused(self, route: Route, hint: str, routes: Sequence[Route]) -> bool:
        """Notes that a listener does not serve us. Returns whether one of `routes`, or the hint, still has its turn."""
        is_repeated = route in self._round
        # A chain of hints could keep a caller busy without a pause.
        hint = "" if route.is_hinted else hint
        is_news = bool(hint) and (self.hint is None or self.hint[0] != hint)
        self.hint = (hint, route.address) if hint else None
        self._note(self._refusals, route)
        self._round.add(route)
        is_news &= not any(hint in (each.address, each.target) for each in self._round)
        is_left = any(
            each not in self._round and not self._is_detour(each) for each in self.ordered(routes)
        )
        self._round_goes_on = not is_repeated and (is_left or is_news)
        return self._round_goes_on

    def _is_detour(self, route: Route) -> bool:
        """True for the proxy if the address is reached directly, and the other way round."""
        return bool(route.proxy) != (self._ways.get(route.address) == "proxy")

    def _note(self, table: dict[Route | str, int], route: Route) -> None:
        if len(table) >= MAX_REMEMBERED:
            table.clear()
        table[route] = table[route.address] = next(self._counter)


class Race:
    """The attempts of one connection. Times are monotonic seconds. `max_stagger_s` is for short time limits."""

    def __init__(self, history: History, max_stagger_s: float = math.inf) -> None:
        self._history = history
        self._stagger_s = min(history.stagger_s, max_stagger_s)
        self._max_stagger_s = min(max(self._stagger_s, MAX_STAGGER_S / 2), max_stagger_s)
        #: The routes that have had their turn, the longest ago first.
        self._done = dict.fromkeys(history.begin())
        self._next_s: float | None = None
        self._has_failure = False

    def failed(self, route: Route) -> None:
        """Notes a failed attempt. The next route need not wait."""
        self._history.failed(route)
        self._done[route] = None
        self._has_failure = True

    def next(
        self, routes: Sequence[Route], running: Mapping[Route, float], now_s: float
    ) -> Route | None:
        """Returns the route to start now, or None. `running` tells when each running attempt has started.

        Routes that have had their turn are repeated for as long as another attempt hangs: a standby may become the
        leader meanwhile. The race is lost if nothing runs and nothing is to start.
        """
        ordered = self._history.ordered(routes)
        if self._next_s is None:
            # An attempt of an earlier race goes on, and is not made twice.
            goes_on = bool(ordered) and ordered[0] in running
            self._next_s = now_s + self._stagger_s if goes_on else now_s
        is_due = now_s >= self._next_s
        waiting = []
        if is_due or self._has_failure or not running:
            waiting += [each for each in ordered if each not in self._done and each not in running]
        if is_due and running:
            waiting += [each for each in self._done if each in ordered and each not in running]
        protected = [each for each, at_s in running.items() if now_s < at_s + OTHER_WAY_DELAY_S]
        for route in waiting:
            if not any(self._history.is_other_way(route, each) for each in protected):
                if running and is_due:
                    self._stagger_s = min(2 * self._stagger_s, self._max_stagger_s)
                self._next_s, self._has_failure = now_s + self._stagger_s, False
                self._done.pop(route, None)
                return route
        return None
