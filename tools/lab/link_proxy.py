"""A link between two controllers that tests can partition and heal. The TCP proxy runs in its own thread, so tests need
no event loop.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.tcp_proxy import TcpProxy


class LinkProxy:
    """Forwards connections to one address while its block runs."""

    def __init__(self, target: str) -> None:
        host, _, port = target.rpartition(":")
        self._proxy = TcpProxy(host, int(port))
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)

    def __enter__(self) -> Self:
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._proxy.__aenter__(), self._loop).result()
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.run_coroutine_threadsafe(self._proxy.__aexit__(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    @property
    def endpoint(self) -> str:
        """The address to connect to."""
        return self._proxy.endpoint

    @property
    def connections(self) -> int:
        """Number of open connections."""
        return self._proxy.connections

    @property
    def swallowed_bytes(self) -> int:
        """Number of bytes lost so far."""
        return self._proxy.swallowed_bytes

    @property
    def request_bytes(self) -> int:
        """Number of bytes that were sent to the target so far."""
        return self._proxy.request_bytes

    @property
    def reply_bytes(self) -> int:
        """Number of bytes that the target has sent so far."""
        return self._proxy.reply_bytes

    def cut(self) -> None:
        """Closes all connections and accepts no new ones."""
        self._call(self._proxy.cut)

    def slow(self, bytes_per_s: int) -> None:
        """Limits the bytes per second in each direction, for all connections together."""
        self._call(lambda: self._proxy.slow(bytes_per_s))

    def delay(self, round_trip_s: float) -> None:
        """Sets the link's round-trip time, in seconds."""
        self._call(lambda: self._proxy.delay(round_trip_s))

    def stall(self) -> None:
        """Holds back all traffic."""
        self._call(self._proxy.stall)

    def stall_after(self, request_bytes: int) -> None:
        """Forwards a number of bytes to the target, and then stalls."""
        self._call(lambda: self._proxy.stall_after(request_bytes))

    def swallow_replies(self) -> None:
        """Drops all replies of the target."""
        self._call(self._proxy.swallow_replies)

    def reset_connections(self) -> None:
        """Resets all connections. New connections succeed."""
        self._call(self._proxy.reset_connections)

    def heal(self) -> None:
        """Ends all faults."""
        self._call(self._proxy.heal)

    def _call(self, action: Callable[[], None]) -> None:
        done = threading.Event()

        def run() -> None:
            action()
            done.set()

        self._loop.call_soon_threadsafe(run)
        done.wait()


@contextmanager
def linked_zone(
    directory: Path, top: str, zone: str, settings: str = ""
) -> Iterator[tuple[LinkProxy, LocalFederation]]:
    """Runs a root and a zone with the same settings, and provides the link between them."""
    plans = [DomainPlan(top, kind="global", level="global", log="sqlite"), DomainPlan(zone, top, log="sqlite")]
    federation = LocalFederation(directory, plans)
    with LinkProxy(federation.address(top)) as link:
        federation.parent_addresses[f"{zone}-control"] = [link.endpoint]
        with federation:
            for domain in (top, zone):
                federation.configure(domain, settings)
            federation.start_all()
            yield link, federation
