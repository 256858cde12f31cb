"""Connects to the first listener of a controller that answers.

    async with await dialer.open(addresses, tls) as connection:
        stub = Stub(connection.channel)

If that listener is a standby, tell `Dialer.refused`: the next connection goes elsewhere.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

import grpc
import grpc.aio

from souverix.dial.attempts import (
    Attempt,
    CertificateAttempt,
    ChannelAttempt,
    Options,
    Tls,
    awaited,
    resolve,
)
from souverix.dial.limits import CONNECT_TIMEOUT_S
from souverix.dial.proxies import ProxyInvalid, proxy_for
from souverix.dial.routes import History, Race, Route, is_usable_hint, routes_to

T = TypeVar("T")

#: Shortest and longest pause, in seconds, between two looks at the attempts. Looking works alike for blocking channels,
#: channels of asyncio, and threads. The pause is a tenth of the time so far, so that it adds little to any handshake.
MIN_POLL_S = 0.001
MAX_POLL_S = 0.2


class Unreachable(grpc.aio.AioRpcError):
    """No route could be connected, so nothing was sent. It is the error of a call with the status UNAVAILABLE."""

    def __init__(self, causes: Mapping[str, str], timed_out: bool) -> None:
        text = "; ".join(f"{route}: {cause}" for route, cause in causes.items())
        nothing = grpc.aio.Metadata()
        super().__init__(grpc.StatusCode.UNAVAILABLE, nothing, nothing, text or "no address")
        #: Why each route or name has failed.
        self.causes = causes
        #: True if an attempt was still running when the time was up.
        self.timed_out = timed_out

    def __str__(self) -> str:
        return str(self.details())


@dataclass(frozen=True, slots=True)
class Connection:
    """A connected channel. `handshake_s` tells how slow its link may be (see `souverix.dial.limits`)."""

    _attempt: ChannelAttempt
    route: Route
    handshake_s: float

    @property
    def channel(self) -> Any:
        """The channel of `grpc.aio`, or of `grpc` if the dialer is a blocking one."""
        return self._attempt.channel

    def is_ready(self) -> bool:
        """Tells whether the connection still stands, as far as gRPC knows."""
        return bool(self._attempt.outcome(connect=False))

    async def __aenter__(self) -> Connection:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the channel, and cancels its calls."""
        await self._attempt.close()


class _Running(NamedTuple):
    attempt: Attempt
    since_s: float
    #: What the attempt is for. One with an old certificate must not be taken over.
    purpose: object


class Dialer:
    """Dials the replicas of one controller, and remembers which routes have worked. Close it after use.

    `options` are those of its channels. With `is_blocking`, these are blocking ones, and the coroutines never wait for
    an event loop. A proxy is tried after the direct routes.
    """

    def __init__(
        self,
        options: Options = (),
        *,
        is_blocking: bool = False,
        environment: Mapping[str, str] = os.environ,
    ) -> None:
        self._options = options
        self._is_blocking = is_blocking
        self._environment = environment
        self._history = History()
        #: Attempts that were overtaken. If the winner is a standby, one of them may be with an overloaded leader, which
        #: has to begin again for each new attempt.
        self._overtaken: dict[Route, _Running] = {}
        self._lookups: dict[str, Future[list[str]]] = {}
        self._routes: list[Route] = []
        self._uses_tls = False

    async def __aenter__(self) -> Dialer:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def open(
        self, addresses: Sequence[str], tls: Tls | None, timeout_s: float = CONNECT_TIMEOUT_S
    ) -> Connection:
        """Returns a connection to one of the addresses, HOST:PORT each. Raises `Unreachable`.

        Names are resolved anew. Without TLS, which is for this machine only, no proxy is used.
        """

        def start(route: Route) -> ChannelAttempt:
            return ChannelAttempt(route, tls, self._options, self._is_blocking)

        route, attempt = await self._race(addresses, tls is not None, start, tls, timeout_s)
        return Connection(attempt, route, self._history.handshake_s)

    async def reopen(
        self, route: Route, tls: Tls | None, timeout_s: float = CONNECT_TIMEOUT_S
    ) -> Connection:
        """Returns another connection to the listener of an earlier one. Raises `Unreachable`."""
        attempt = ChannelAttempt(route, tls, self._options, self._is_blocking)
        since_s = time.monotonic()
        try:
            while (outcome := attempt.outcome()) is None:
                if time.monotonic() > since_s + timeout_s:
                    causes = {str(route): f"no answer within {timeout_s:g} s"}
                    raise Unreachable(causes, timed_out=True)
                await self._pause(since_s)
            if not outcome:
                raise Unreachable({str(route): await attempt.failure()}, timed_out=False)
        except BaseException:
            await attempt.close()
            raise
        return Connection(attempt, route, time.monotonic() - since_s)

    async def certificate(
        self, addresses: Sequence[str], timeout_s: float = CONNECT_TIMEOUT_S
    ) -> tuple[Route, bytes]:
        """Returns the unverified certificate of a listener, in DER, and the route to it. Raises `Unreachable`."""

        def start(route: Route) -> CertificateAttempt:
            return CertificateAttempt(route, timeout_s)

        route, attempt = await self._race(addresses, True, start, CertificateAttempt, timeout_s)
        return route, attempt.certificate.result()

    def refused(self, route: Route, hint: str = "") -> bool:
        """Notes that a listener does not serve the caller. `hint` is the leader's address, if the listener named one.

        Returns whether another route is left in this round, so that the caller should connect again without a pause.
        """
        is_usable = is_usable_hint(hint, route, self._uses_tls)
        configured = [each for each in self._routes if not each.is_hinted]
        # Who lists several addresses has chosen the ways to the replicas, such as tunnels. A hint opens no other.
        if len({each.address for each in configured}) > 1:
            is_usable &= any(hint in (each.address, each.target) for each in configured)
        usable = hint if is_usable else ""
        return self._history.refused(route, usable, self._routes)

    def ended(self, route: Route) -> None:
        """Notes that a link has ended after its listener had accepted it. The next connection begins a new round."""
        self._history.ended(route)

    async def ask(
        self,
        addresses: Sequence[str],
        tls: Tls | None,
        call: Callable[[Connection], Awaitable[T]],
    ) -> T:
        """Makes a call at one listener after the other, until one answers. Raises the last `grpc.RpcError`."""
        while True:
            async with await self.open(addresses, tls) as connection:
                try:
                    return await call(connection)
                except grpc.RpcError:
                    if not self.refused(connection.route):
                        raise

    async def close(self) -> None:
        """Gives up the attempts that were overtaken. Connections stay open, and the dialer can be used again."""
        while self._overtaken:
            await self._overtaken.popitem()[1].attempt.close()

    async def _race(
        self,
        addresses: Sequence[str],
        uses_tls: bool,
        start: Callable[[Route], Attempt],
        purpose: object,
        timeout_s: float,
    ) -> tuple[Route, Any]:
        """Returns the first attempt that succeeds. Raises `Unreachable`."""
        began_s, self._uses_tls = time.monotonic(), uses_tls
        race = Race(self._history, timeout_s / 4)
        causes: dict[str, str] = {}
        lookups = self._look_up(addresses)
        running = await self._take_over(addresses, purpose)
        try:
            while (now_s := time.monotonic()) < began_s + timeout_s:
                is_resolved = all(lookup.done() for lookup in lookups.values())
                routes = self._routes = self._routes_of(lookups, uses_tls, causes)
                for route, (attempt, since_s, _) in list(running.items()):
                    outcome = attempt.outcome()
                    if outcome:
                        self._won(route, running, now_s - since_s, since_s >= began_s)
                        return route, attempt
                    if outcome is not None:
                        causes[str(route)] = await attempt.failure()
                        await running.pop(route).attempt.close()
                        race.failed(route)
                # A name that does not resolve delays the others no longer than an address that hangs.
                if is_resolved or now_s > began_s + min(self._history.stagger_s, timeout_s / 4):
                    started = {route: each.since_s for route, each in running.items()}
                    if (due := race.next(routes, started, now_s)) is not None:
                        running[due] = _Running(start(due), now_s, purpose)
                        continue
                    if is_resolved and not running:
                        raise Unreachable(causes, timed_out=False)
                await self._pause(began_s)
            unresolved = [name for (name, _, _), lookup in lookups.items() if not lookup.done()]
            for silent in (*unresolved, *running):
                causes[str(silent)] = f"no answer within {timeout_s:g} s"
            raise Unreachable(causes, timed_out=True)
        finally:
            for each in running.values():
                await each.attempt.close()

    def _won(
        self, route: Route, running: dict[Route, _Running], took_s: float, is_timed: bool
    ) -> None:
        """Takes the winner out of `running`, and the attempts that it has overtaken."""
        for earlier in list(running):
            if earlier == route:
                break
            self._overtaken[earlier] = running.pop(earlier)
            self._history.overtaken(earlier)
        del running[route]
        self._history.connected(route, took_s if is_timed else self._history.handshake_s)

    async def _take_over(self, addresses: Sequence[str], purpose: object) -> dict[Route, _Running]:
        """Returns the overtaken attempts that can still win, and closes the others."""
        oldest_s = time.monotonic() - CONNECT_TIMEOUT_S
        taken = {
            route: self._overtaken.pop(route)
            for route, each in list(self._overtaken.items())
            if route.address in addresses
            and each.purpose == purpose
            and each.since_s > oldest_s
            and each.attempt.outcome() is not False
        }
        await self.close()
        return taken

    def _look_up(self, addresses: Sequence[str]) -> dict[tuple[str, str, bool], Future[list[str]]]:
        """Begins to resolve the addresses and the hint. A key is a name, its configured address, and `is_hinted`."""
        names = [(address, address, False) for address in addresses]
        if (hint := self._history.hint) is not None:
            names.append((*hint, True))
        # A look-up that still hangs is not made twice.
        self._lookups = {name: each for name, each in self._lookups.items() if not each.done()}
        for name, _, _ in names:
            if name not in self._lookups:
                self._lookups[name] = resolve(name)
        return {key: self._lookups[key[0]] for key in names}

    def _routes_of(
        self,
        lookups: Mapping[tuple[str, str, bool], Future[list[str]]],
        uses_tls: bool,
        causes: dict[str, str],
    ) -> list[Route]:
        """Returns the routes that are known so far. Adds to `causes` why others are missing."""
        routes = []
        for (name, address, is_hinted), lookup in lookups.items():
            try:
                routes += routes_to(address, lookup.result() if lookup.done() else (), is_hinted)
            except OSError as error:
                causes[name] = f"the name is not resolved: {error.strerror}"
            try:
                if uses_tls and (proxy := proxy_for(name, self._environment)):
                    routes.append(Route(address, name, proxy, is_hinted))
            except ProxyInvalid as error:
                causes["proxy"] = str(error)
        return routes

    async def _pause(self, since_s: float) -> None:
        pause_s = min(max((time.monotonic() - since_s) / 10, MIN_POLL_S), MAX_POLL_S)
        await awaited((time.sleep if self._is_blocking else asyncio.sleep)(pause_s))


def run_blocking(calls: Awaitable[T]) -> T:
    """Runs a coroutine that never waits for an event loop, as those of a blocking `Dialer`. Raises
    `RuntimeError` if it does wait.
    """
    try:
        calls.__await__().send(None)
    except StopIteration as ended:
        result: T = ended.value
        return result
    raise RuntimeError("a blocking call waited for an event loop")
