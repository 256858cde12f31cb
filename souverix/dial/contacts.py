"""Dials over a link that is up for seconds at a time (a contact), and drops all packets in between (a gap).

TCP backs off exponentially during a gap, so a connect, a handshake or a session can sleep through the next contact.
`ContactDialer` therefore probes with a new socket every two seconds, and gives the first that connects to gRPC. It
probes again whenever that connection is silent.

Invariant: a connection is replaced only after a probe has gone unanswered. A silent connection alone may just have a
busy server, whose kernel still answers probes at once, and which a second handshake would only slow down further.

For example, a contact ends at 0 s during a TLS handshake. Probes start at 2 s, 4 s, 6 s and so on. The next contact
begins at 31 s, the probe at 32 s connects, and a new handshake replaces the old one. If the server had been busy
instead, the probe at 2 s would have connected immediately, and been closed.
"""

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any

from souverix.dial.attempts import ChannelAttempt, ConnectionAttempt, Options, Tls, describe_connect_error
from souverix.dial.dialer import MIN_POLL_S, Connection, Dialer, RunningAttempt, Unreachable
from souverix.dial.forwarding import ForwardedSocket
from souverix.dial.limits import CONNECT_TIMEOUT_S
from souverix.dial.routes import Route
from souverix.tasks import first_done, spawn

#: Seconds between probes. Probing starts when a handshake's response or a heartbeat is overdue by as much.
PROBE_INTERVAL_S = 2.0

#: Number of intervals for which a probe stays open. Every tenth probe stays until the next tenth, for links with a
#: longer round trip, so at most three are open.
PROBE_INTERVALS = 2
LONG_PROBE_INTERVALS = 10

#: Seconds without an answer to any probe, in addition to the round-trip time, that count as a gap. A single lost SYN
#: costs one second, and does not count.
MIN_GAP_S = 1.5

#: Maximum pause in seconds between the probes of a server that answers them, but is otherwise silent.
MAX_BUSY_PAUSE_S = 8.0

#: Seconds without a contact after which `ContactDialer.open` fails, so that the caller can report the outage and names
#: are resolved again.
CONTACT_TIMEOUT_S = 60.0

#: The reason to report for a connection that `Connection.is_cut_off`.
CUT_OFF = "the contact ended: the network dropped all packets"


class ContactDialer(Dialer):
    """A dialer for opportunistic links. It needs an event loop.

    If `open` times out, or a connection `is_cut_off`, the caller must call `open` again without backoff. The dialer
    closes a connection that was cut off as soon as the next contact has a replacement, which `open` then returns.

    `get_heartbeat_s` returns the longest interval in seconds at which the server sends data on a healthy connection.
    """

    def __init__(
        self,
        get_heartbeat_s: Callable[[], float],
        options: Options = (),
        *,
        environment: Mapping[str, str] = os.environ,
    ) -> None:
        super().__init__(options, environment=environment)
        self._get_heartbeat_s = get_heartbeat_s
        #: The last result for each name. The DNS server is usually beyond the link too (compare RFC 8767).
        self._known_targets: dict[str, Sequence[str]] = {}

    async def open(self, addresses: Sequence[str], tls: Tls | None, timeout_s: float = CONTACT_TIMEOUT_S) -> Connection:
        """Connects to one of the HOST:PORT addresses. Raises `Unreachable`.

        `timeout_s` limits the wait for a contact. A handshake that has started by then has its own timeout.
        """
        self._known_targets = {name: known for name, known in self._known_targets.items() if name in self._lookups}
        attempts: dict[Route, ContactAttempt] = {}

        def has_any_failed() -> bool:
            return any(attempt.outcome() is False for attempt in attempts.values())

        def start(route: Route) -> ContactAttempt:
            attempts[route] = ContactAttempt(route, tls, self._options, is_link_up=has_any_failed)
            return attempts[route]

        try:
            route, attempt = await self._race(addresses, tls is not None, start, tls, timeout_s)
        except Unreachable as error:
            causes = {str(route): attempt.network_error for route, attempt in attempts.items() if attempt.network_error}
            raise Unreachable({**error.causes, **causes}, error.timed_out) from None
        attempt.watch(partial(self._replace_after_gap, attempt, route, tls))
        return Connection(attempt, route, self._history.handshake_s)

    async def _replace_after_gap(self, attempt: ContactAttempt, route: Route, tls: Tls | None) -> None:
        """Returns when an established connection must be closed, because a gap or a restart has ended it.

        The connection gets until the end of its replacement's handshake to recover, which it may after a short fade.
        """
        with contextlib.suppress(ConnectionError):
            while True:
                socket = await attempt.wait_for_next_contact(self._get_heartbeat_s)
                replacement = ContactAttempt(route, tls, self._options, socket)
                previous = self._overtaken_attempts.pop(route, None)
                self._overtaken_attempts[route] = RunningAttempt(replacement, time.monotonic(), tls)
                if previous is not None:
                    await previous.attempt.close()
                try:
                    await replacement.wait()
                    if attempt.is_cut_off:
                        return
                finally:
                    # Unless the connection was cut off, its owner may close it without dialling again.
                    if not attempt.is_cut_off:
                        await self.close()

    def _extend(self, deadline_s: float, attempts: Iterable[ConnectionAttempt]) -> float:
        return max([deadline_s, *(attempt.started_s + CONNECT_TIMEOUT_S for attempt in attempts)])

    def _must_wait_for_lookup(self, name: str) -> bool:
        return name not in self._known_targets

    def _get_targets(self, name: str, lookup: Future[list[str]]) -> Sequence[str]:
        if lookup.done() and (lookup.exception() is None or not self._known_targets.setdefault(name, ())):
            self._known_targets[name] = lookup.result()
        return self._known_targets.get(name, ())


class ContactAttempt:
    """Connects a gRPC channel over a route in the next contact. It starts with `socket` if that is set.

    A handshake that a gap has cut off is no failure: the attempt starts another one in the next contact.

    Neither is an unreachable network, unless `is_link_up` returns that a server has answered on another route. For
    example, a host without IPv6 never reaches the IPv6 address of a dual-stack server.
    """

    def __init__(
        self,
        route: Route,
        tls: Tls | None,
        options: Options,
        socket: ForwardedSocket | None = None,
        is_link_up: Callable[[], bool] = lambda: False,
    ) -> None:
        #: When the latest handshake started, in monotonic seconds.
        self.started_s = -math.inf
        #: Why the network was last unreachable, or empty if it has only dropped packets.
        self.network_error = ""
        self._route = route
        self._is_link_up = is_link_up
        self._open_channel = partial(ChannelAttempt, route, tls, options, False)
        self._socket = socket
        self._handshake: ChannelAttempt | None = None
        self._failure = ""
        #: When the unanswered probes of the silent connection started, in monotonic seconds.
        self._probing_since_s = math.inf
        self._changed = asyncio.Event()
        self._task = spawn(self._connect(), on_failure=self._fail)

    @property
    def channel(self) -> Any:
        """The `grpc.aio` channel, once the attempt has succeeded."""
        return self._handshake and self._handshake.channel

    @property
    def is_cut_off(self) -> bool:
        """Whether probes have gone unanswered since the server was last heard."""
        if self._socket is None or self._socket.received_s > self._probing_since_s:
            return False
        return time.monotonic() > self._probing_since_s + self._socket.round_trip_s + MIN_GAP_S

    def outcome(self) -> bool | None:
        """Returns whether the channel has connected, or None if the attempt is still in progress."""
        if self._failure:
            return False
        return None if self._handshake is None or self.is_cut_off else self._handshake.outcome()

    async def wait(self) -> None:
        """Waits until the attempt has an outcome."""
        while self.outcome() is None:
            self._changed.clear()
            if self._handshake is None or self.is_cut_off:
                await self._changed.wait()
            else:
                await first_done(self._changed.wait(), self._handshake.wait())

    async def failure(self) -> str:
        """Returns the reason why the attempt failed."""
        return self._failure if self._failure or self._handshake is None else await self._handshake.failure()

    async def retry(self, cause: str) -> bool:
        """Restarts a failed handshake if it can overcome the cause. Returns whether it did."""
        return not self._failure and self._handshake is not None and await self._handshake.retry(cause)

    def is_ready(self) -> bool:
        """Returns whether gRPC still considers the channel connected, and the server's CA has not been superseded."""
        return not self._failure and self._handshake is not None and self._handshake.is_ready()

    def watch(self, wait_until_dead: Callable[[], Awaitable[None]]) -> None:
        """Stops replacing the handshake, which has succeeded. Resets the connection when `wait_until_dead` returns."""

        async def reset_when_dead() -> None:
            await wait_until_dead()
            self._close_socket()

        self._task.cancel()
        self._probing_since_s = math.inf
        self._task = spawn(reset_when_dead(), on_failure=lambda _: self._close_socket())

    async def wait_for_next_contact(self, get_heartbeat_s: Callable[[], float]) -> ForwardedSocket:
        """Returns a new socket once a gap has interrupted the current one, if any, and has ended.

        Raises `ConnectionError` if the server refuses a probe.
        """
        current, pause_s = self._socket, PROBE_INTERVAL_S
        if current is None:
            return await probe(self._route, self._record_network_error)
        while True:
            while (remaining_s := current.received_s + get_heartbeat_s() + PROBE_INTERVAL_S - time.monotonic()) > 0:
                await asyncio.sleep(max(remaining_s, MIN_POLL_S))
                pause_s = PROBE_INTERVAL_S
            self._probing_since_s = time.monotonic()
            socket = await first_done(probe(self._route, self._record_network_error), current.wait_for_data())
            if socket is not None:
                # Behind a proxy, a measurement can include the SYNs that the proxy has lost.
                current.round_trip_s = min(current.round_trip_s, socket.round_trip_s)
                if self.is_cut_off:
                    return socket
                socket.close()
            self._probing_since_s = math.inf
            self._changed.set()
            if socket is not None:
                pause_s = min(2 * pause_s, MAX_BUSY_PAUSE_S)
                await first_done(asyncio.sleep(pause_s), current.wait_for_data())

    async def close(self) -> None:
        """Stops probing, and closes the channel and its socket."""
        self._task.cancel()
        self._fail(ConnectionAbortedError("the attempt was abandoned"))
        self._close_socket()
        if self._handshake is not None:
            await self._handshake.close()

    async def _connect(self) -> None:
        """Starts a handshake in every contact, until the attempt is watched or closed."""
        try:
            if self._socket is not None:
                await self._start_handshake(self._socket)
            while True:
                socket = await self.wait_for_next_contact(get_heartbeat_s=lambda: 0.0)
                self._close_socket()
                await self._start_handshake(socket)
        except OSError as error:
            self._fail(error)

    async def _start_handshake(self, socket: ForwardedSocket) -> None:
        self._socket = socket
        previous, self._handshake = self._handshake, self._open_channel(socket.listen())
        self._handshake.outcome()  # A channel is idle until it is asked for its state.
        self.started_s, self.network_error = time.monotonic(), ""
        self._changed.set()
        if previous is not None:
            await previous.close()

    def _close_socket(self) -> None:
        if self._socket is not None:
            self._socket.close()

    def _record_network_error(self, error: OSError) -> None:
        self.network_error = describe_connect_error(error)
        if self._socket is None and self._is_link_up():
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._failure = self._failure or describe_connect_error(error)
        self._changed.set()


async def probe(route: Route, on_unreachable: Callable[[OSError], None]) -> ForwardedSocket:
    """Opens a new socket over a route at every probe interval, and returns the first that connects.

    Raises `ConnectionError` if the server or proxy refuses. Other errors mean that the link is down, for example
    because a modem has withdrawn its route. They are passed to `on_unreachable`.
    """
    result: asyncio.Future[ForwardedSocket | Exception] = asyncio.get_running_loop().create_future()

    def finish(outcome: ForwardedSocket | Exception) -> None:
        if not result.done():
            result.set_result(outcome)
        elif isinstance(outcome, ForwardedSocket):
            outcome.close()

    async def connect() -> None:
        try:
            finish(await ForwardedSocket.connect(route))
        except ConnectionError as error:
            finish(error)
        except OSError as error:
            on_unreachable(error)

    # Each running task, with the number of the probe that takes its place.
    tasks: dict[asyncio.Task[None], int] = {}
    try:
        number = 0
        while not result.done():
            for task in [task for task, successor in tasks.items() if successor == number]:
                task.cancel()
                del tasks[task]
            lifetime = PROBE_INTERVALS if number % LONG_PROBE_INTERVALS else LONG_PROBE_INTERVALS
            tasks[spawn(connect(), on_failure=finish)] = number + lifetime
            number += 1
            await asyncio.wait([result], timeout=PROBE_INTERVAL_S)
    except asyncio.CancelledError:
        if not result.cancel():
            finish(result.result())
        raise
    finally:
        for task in tasks:
            task.cancel()
    if isinstance(outcome := result.result(), Exception):
        raise outcome
    return outcome
