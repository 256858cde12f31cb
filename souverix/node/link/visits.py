"""Ends the visits of an agent that connects at intervals (decision 116).

A visit is an ordinary link. It lasts until neither side has anything left to do. A visit that fails is tried again with
the ordinary back-off. Only durations are used, so the node's wall clock does not matter.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import wait_for_any
from souverix.node.link.connection import Connection
from souverix.node.link.dialling import Chance
from souverix.node.link.link_states import ESTABLISHED, LinkState
from souverix.tasks import first_done

POLL_S = 0.25
"""Pause between two checks whether a visit can end."""

JITTER = 0.1
"""Largest share by which a pause is shorter than the interval. It spreads nodes that were started together."""


Renew = Callable[[float], Awaitable[float]]
"""Prepares the certificate for a pause, in seconds. Returns the pause, or a shorter one that the certificate outlasts.
"""


async def keep_pause(pause_s: float) -> float:
    """The `Renew` of an agent without a certificate."""
    return pause_s


@dataclass(eq=False)
class Visits:
    """The visits of one agent. With an `interval_s` of 0, it stays connected.

    `is_working` tells whether something runs whose outcome the controller should learn in this visit. `has_unconfirmed`
    tells whether reports or results are not acknowledged yet. `report` reports the node's state if it has changed.
    """

    interval_s: float
    connection: Connection
    chance: Chance
    is_working: Callable[[], bool]
    has_unconfirmed: Callable[[], bool]
    report: Callable[[], None]

    def __post_init__(self) -> None:
        self._link = self.connection.link
        #: Set from the welcome until the visit is complete, also while a broken link is dialled again.
        self._visiting = asyncio.Event()
        self._has_asked = False
        self._pause_s = self.interval_s

    def welcomed(self) -> None:
        """Begins a visit, or continues it over a new link."""
        self._has_asked = False
        self._visiting.set()

    def answered(self, answer: nodelink_pb2.LeaveAnswer) -> None:
        """Leaves if the controller agrees, and the frames before its answer have brought no work."""
        has_asked, self._has_asked = self._has_asked, False
        if has_asked and answer.granted and self._is_idle():
            self._visiting.clear()
            self.connection.end_visit(self._pause_s)

    async def wait_for_visit(self) -> None:
        """Returns when the network may be used: at once, unless the agent is between two visits."""
        if self.interval_s:
            await self._visiting.wait()

    async def run(self, stop: asyncio.Event, renew: Renew) -> None:
        """Ends each visit when it is complete, until `stop` is set."""
        while self.interval_s:
            await wait_for_any(stop, self._visiting, timeout_s=None)
            if stop.is_set():
                return
            await first_done(self._plan_pause(renew), stop.wait())  # A renewal can wait for a TPM.
            await self._complete(stop)

    async def _plan_pause(self, renew: Renew) -> None:
        self._pause_s = await renew(self.interval_s * (1 - JITTER * self.chance()))

    async def _complete(self, stop: asyncio.Event) -> None:
        has_reported = False
        while self._visiting.is_set() and not stop.is_set():
            if self.is_working():
                has_reported = False
            elif not has_reported:
                has_reported = True
                self.report()
            if self._is_idle() and not self._has_asked:
                self._has_asked = True
                self._link.ask_to_leave(self._pause_s)
                self.connection.wake_writer()
            await wait_for_any(stop, timeout_s=POLL_S)

    def _is_idle(self) -> bool:
        link = self._link
        is_open = link.state in ESTABLISHED and link.state is not LinkState.RETURNING
        return is_open and not (link.has_unsent or self.is_working() or self.has_unconfirmed())
