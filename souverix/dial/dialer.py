"""Connects to the first controller replica that responds.

    async with await dialer.open(addresses, tls) as connection:
        stub = Stub(connection.channel)

If that replica is a standby, call `Dialer.record_rejection` so that the next connection tries another route.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import grpc
import grpc.aio

from souverix.dial.attempts import (
    CertificateAttempt,
    ChannelAttempt,
    ChannelOwner,
    ConnectionAttempt,
    Options,
    Tls,
    resolve,
    wait_for_thread,
)
from souverix.dial.limits import CONNECT_TIMEOUT_S
from souverix.dial.proxies import ProxyInvalid, find_proxy
from souverix.dial.routes import ConnectionRace, Route, RouteHistory, is_usable_hint, routes_to
from souverix.tasks import first_done

#: Minimum and maximum interval in seconds at which a blocking dialer polls its attempts, because one thread cannot wait
#: for several blocking channels. The interval is a tenth of the elapsed time.
MIN_POLL_S = 0.001
MAX_POLL_S = 0.2


class Unreachable(grpc.aio.AioRpcError):
    """All routes failed to connect, so no request was sent. Behaves like an RPC error with status UNAVAILABLE."""

    def __init__(self, causes: Mapping[str, str], timed_out: bool) -> None:
        text = "; ".join(f"{route}: {cause}" for route, cause in causes.items())
        no_metadata = grpc.aio.Metadata()
        super().__init__(grpc.StatusCode.UNAVAILABLE, no_metadata, no_metadata, text or "no address to connect to")
        #: The failure cause for each route or host name.
        self.causes = causes
        #: True if an attempt was still in progress when the timeout expired.
        self.timed_out = timed_out

    def __str__(self) -> str:
        return str(self.details())


@dataclass(frozen=True, slots=True)
class Connection:
    """A connected channel. `handshake_s` is used to estimate the link speed (see `souverix.dial.limits`)."""

    _attempt: ChannelOwner
    route: Route
    handshake_s: float

    @property
    def channel(self) -> Any:
        """The `grpc.aio` channel, or a blocking `grpc` channel if the dialer is blocking."""
        return self._attempt.channel

    @property
    def is_cut_off(self) -> bool:
        """Whether a gap between contacts has interrupted the connection (see `souverix.dial.contacts`).

        The server is then not at fault, so the caller should reconnect at once, without `Dialer.record_disconnect`.
        """
        return self._attempt.is_cut_off

    def is_ready(self) -> bool:
        """Returns whether gRPC still considers the channel connected, and the server's CA has not been superseded."""
        return self._attempt.is_ready()

    async def __aenter__(self) -> Connection:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the channel and cancels its RPCs."""
        await self._attempt.close()


class RunningAttempt(NamedTuple):
    """An attempt in a connection race, and the monotonic time in seconds at which it joined."""

    attempt: ConnectionAttempt
    since_s: float
    #: The attempt's TLS configuration or type. An attempt that uses an outdated certificate must not be reused.
    purpose: object


class Dialer:
    """Connects to a controller's replicas and remembers which routes worked. Close the dialer after use.

    `options` are gRPC channel options. If `is_blocking` is set, the channels are blocking and the coroutines never
    suspend (see `run_blocking`). Direct routes are tried before a proxy.
    """

    def __init__(
        self, options: Options = (), *, is_blocking: bool = False, environment: Mapping[str, str] = os.environ
    ) -> None:
        self._options = options
        self._is_blocking = is_blocking
        self._environment = environment
        self._history = RouteHistory()
        #: Attempts that lost to a later attempt. They stay open: if the winner is a standby, a slower attempt may be
        #: talking to an overloaded leader, and a new attempt would restart that handshake.
        self._overtaken_attempts: dict[Route, RunningAttempt] = {}
        self._lookups: dict[str, Future[list[str]]] = {}
        self._routes: list[Route] = []
        self._uses_tls = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def open(self, addresses: Sequence[str], tls: Tls | None, timeout_s: float = CONNECT_TIMEOUT_S) -> Connection:
        """Connects to one of the HOST:PORT addresses. Raises `Unreachable`.

        Names are resolved on every call. Plaintext connections are for loopback only and never use a proxy.
        """

        def start(route: Route) -> ChannelAttempt:
            return ChannelAttempt(route, tls, self._options, self._is_blocking)

        route, attempt = await self._race(addresses, tls is not None, start, tls, timeout_s)
        return Connection(attempt, route, self._history.handshake_s)

    async def reopen(self, route: Route, tls: Tls | None, timeout_s: float = CONNECT_TIMEOUT_S) -> Connection:
        """Opens a new connection over the route of an earlier connection. Raises `Unreachable`."""
        attempt = ChannelAttempt(route, tls, self._options, self._is_blocking)
        start_s = time.monotonic()
        try:
            while not (outcome := attempt.outcome()):
                if outcome is False and not await attempt.retry(cause := await attempt.failure()):
                    raise Unreachable({str(route): cause}, timed_out=False)
                if time.monotonic() >= start_s + timeout_s:
                    causes = {str(route): f"timed out after {timeout_s:g} s"}
                    raise Unreachable(causes, timed_out=True)
                await self._wait([attempt], (), start_s, start_s + timeout_s)
        except BaseException:
            await attempt.close()
            raise
        return Connection(attempt, route, time.monotonic() - start_s)

    async def fetch_certificate(
        self, addresses: Sequence[str], server_name: str | None, timeout_s: float = CONNECT_TIMEOUT_S
    ) -> tuple[Route, bytes]:
        """Returns the route to the first server that responds, and its unverified DER certificate.

        The handshake asks for `server_name`, or for the address's host name if that is None. Raises `Unreachable`.
        """

        def start(route: Route) -> CertificateAttempt:
            return CertificateAttempt(route, server_name, timeout_s)

        route, attempt = await self._race(addresses, True, start, (CertificateAttempt, server_name), timeout_s)
        return route, attempt.certificate.result()

    def record_rejection(self, route: Route, leader_hint: str = "") -> bool:
        """Records that a server rejected the caller. `leader_hint` is the leader address that the server
        suggested, if any.

        Returns True if this round has an untried route, in which case the caller should reconnect without backoff.
        """
        is_usable = is_usable_hint(leader_hint, route, self._uses_tls)
        configured_routes = [known_route for known_route in self._routes if not known_route.is_hinted]
        # An operator who lists several addresses has chosen how to reach each replica, for example through tunnels. In
        # that case, ignore hints that point elsewhere.
        if len({known_route.address for known_route in configured_routes}) > 1:
            is_usable &= any(
                leader_hint in (known_route.address, known_route.target) for known_route in configured_routes
            )
        usable_hint = leader_hint if is_usable else ""
        return self._history.record_rejection(route, usable_hint, self._routes)

    def list_other_routes(self, route: Route) -> list[Route]:
        """Returns the routes known from the last connection race that probably lead to other servers than `route`."""
        routes_by_target = {
            other.target: other
            for other in self._routes
            if other.target != route.target
            and bool(other.proxy) == bool(route.proxy)
            and (other.address != route.address or other.transport == route.transport)
        }
        return list(routes_by_target.values())

    def record_disconnect(self, route: Route) -> None:
        """Records that an established link has closed. The next connection starts a new round."""
        self._history.record_disconnect(route)

    async def call_with_failover[T](
        self, addresses: Sequence[str], tls: Tls | None, call: Callable[[Connection], Awaitable[T]]
    ) -> T:
        """Runs `call` against each server in turn until it succeeds. Raises the last `grpc.RpcError`."""
        while True:
            async with await self.open(addresses, tls) as connection:
                try:
                    return await call(connection)
                except grpc.RpcError:
                    if not self.record_rejection(connection.route):
                        raise

    async def close(self) -> None:
        """Closes pending attempts that lost a connection race. The dialer and its established connections remain
        usable.
        """
        while self._overtaken_attempts:
            await self._overtaken_attempts.popitem()[1].attempt.close()

    async def _race(
        self,
        addresses: Sequence[str],
        uses_tls: bool,
        start_attempt: Callable[[Route], ConnectionAttempt],
        purpose: object,
        timeout_s: float,
    ) -> tuple[Route, Any]:
        """Returns the first attempt that succeeds. Raises `Unreachable`."""
        start_s, self._uses_tls = time.monotonic(), uses_tls
        race = ConnectionRace(self._history, timeout_s / 4)
        causes: dict[str, str] = {}
        lookups = self._start_lookups(addresses)
        running_attempts = await self._reuse_overtaken(addresses, purpose)
        # A slow DNS lookup delays the other addresses no longer than a hanging connection would.
        lookup_deadline_s = start_s + min(self._history.stagger_s, timeout_s / 4)

        def list_attempts() -> list[ConnectionAttempt]:
            return [running.attempt for running in running_attempts.values()]

        try:
            while (now_s := time.monotonic()) < (deadline_s := self._extend(start_s + timeout_s, list_attempts())):
                pending_lookups = {name: lookup for (name, _, _), lookup in lookups.items() if not lookup.done()}
                routes = self._routes = self._collect_routes(lookups, uses_tls, causes)
                for route, (attempt, since_s, _) in list(running_attempts.items()):
                    outcome = attempt.outcome()
                    if outcome:
                        self._record_winner(route, running_attempts, now_s - attempt.started_s, since_s >= start_s)
                        return route, attempt
                    if outcome is False and not await attempt.retry(cause := await attempt.failure()):
                        causes[str(route)] = cause
                        await running_attempts.pop(route).attempt.close()
                        race.record_failure(route)
                timer_s = lookup_deadline_s
                if now_s >= lookup_deadline_s or not any(map(self._must_wait_for_lookup, pending_lookups)):
                    start_times = {
                        route: pending_attempt.since_s for route, pending_attempt in running_attempts.items()
                    }
                    if (next_route := race.next_route(routes, start_times, now_s)) is not None:
                        running_attempts[next_route] = RunningAttempt(start_attempt(next_route), now_s, purpose)
                        continue
                    if not pending_lookups and not running_attempts:
                        raise Unreachable(causes, timed_out=False)
                    timer_s = race.next_timer_s(start_times, now_s)
                await self._wait(list_attempts(), pending_lookups.values(), start_s, min(timer_s, deadline_s))
            unresolved_names = [name for (name, _, _), lookup in lookups.items() if not lookup.done()]
            for unresponsive_target in (*unresolved_names, *running_attempts):
                causes[str(unresponsive_target)] = f"timed out after {timeout_s:g} s"
            raise Unreachable(causes, timed_out=True)
        finally:
            for pending_attempt in running_attempts.values():
                await pending_attempt.attempt.close()

    def _record_winner(
        self, route: Route, running: dict[Route, RunningAttempt], elapsed_s: float, is_duration_accurate: bool
    ) -> None:
        """Removes the successful attempt from `running`, and saves slower attempts that started earlier for reuse."""
        for earlier_route in list(running):
            if earlier_route == route:
                break
            self._overtaken_attempts[earlier_route] = running.pop(earlier_route)
            self._history.record_overtaken(earlier_route)
        del running[route]
        self._history.record_success(route, elapsed_s if is_duration_accurate else self._history.handshake_s)

    async def _reuse_overtaken(self, addresses: Sequence[str], purpose: object) -> dict[Route, RunningAttempt]:
        """Returns the pending attempts from the previous connection race that may still succeed, and closes
        the rest.
        """
        oldest_s = time.monotonic() - CONNECT_TIMEOUT_S
        reusable_attempts = {
            route: self._overtaken_attempts.pop(route)
            for route, pending_attempt in list(self._overtaken_attempts.items())
            if route.address in addresses
            and pending_attempt.purpose == purpose
            and pending_attempt.since_s > oldest_s
            and pending_attempt.attempt.outcome() is not False
        }
        await self.close()
        return reusable_attempts

    def _start_lookups(self, addresses: Sequence[str]) -> dict[tuple[str, str, bool], Future[list[str]]]:
        """Starts resolving the addresses and the leader hint. Keys are (name, configured address, `is_hinted`)."""
        names = [(address, address, False) for address in addresses]
        if (hint := self._history.hint) is not None:
            names.append((*hint, True))
        # Reuse lookups that are still in progress.
        self._lookups = {name: lookup for name, lookup in self._lookups.items() if not lookup.done()}
        for name, _, _ in names:
            if name not in self._lookups:
                self._lookups[name] = resolve(name)
        return {key: self._lookups[key[0]] for key in names}

    def _collect_routes(
        self, lookups: Mapping[tuple[str, str, bool], Future[list[str]]], uses_tls: bool, causes: dict[str, str]
    ) -> list[Route]:
        """Returns the routes known so far, and adds DNS and proxy errors to `causes`."""
        routes = []
        for (name, address, is_hinted), lookup in lookups.items():
            try:
                routes += routes_to(address, self._get_targets(name, lookup), is_hinted)
            except OSError as error:
                causes[name] = f"DNS lookup failed: {error.strerror}"
            try:
                if uses_tls and (proxy := find_proxy(name, self._environment)):
                    routes.append(Route(address, name, proxy, is_hinted))
            except ProxyInvalid as error:
                causes["proxy"] = str(error)
        return routes

    async def _wait(
        self, attempts: Iterable[ConnectionAttempt], lookups: Iterable[Future[Any]], start_s: float, until_s: float
    ) -> None:
        """Waits until an attempt or lookup has ended, or until the time `until_s`. May return early."""
        now_s = time.monotonic()
        if self._is_blocking:
            time.sleep(min(max((now_s - start_s) / 10, MIN_POLL_S), MAX_POLL_S))  # noqa: ASYNC251 no event loop
            return
        timer = asyncio.sleep(max(until_s - now_s, MIN_POLL_S))
        await first_done(timer, *(attempt.wait() for attempt in attempts), *map(wait_for_thread, lookups))

    # `ContactDialer` overrides these methods.

    def _extend(self, deadline_s: float, attempts: Iterable[ConnectionAttempt]) -> float:
        """Returns when a race with the running `attempts` times out, given the caller's deadline."""
        return deadline_s

    def _must_wait_for_lookup(self, name: str) -> bool:
        """Returns whether attempts wait for the pending lookup of `name`."""
        return True

    def _get_targets(self, name: str, lookup: Future[list[str]]) -> Sequence[str]:
        """Returns the IP addresses known so far for `name`. Raises `OSError` if the lookup has failed."""
        return lookup.result() if lookup.done() else ()


def run_blocking[T](coroutine: Awaitable[T]) -> T:
    """Runs a coroutine that never suspends, such as a method of a blocking `Dialer`.

    Raises `RuntimeError` if the coroutine suspends.
    """
    try:
        coroutine.__await__().send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise RuntimeError("a blocking call tried to wait on an event loop")
