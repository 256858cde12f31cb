"""Scheduled connections: disconnects an agent that connects only at intervals once its work is done.

A scheduled connection is a normal link that stays open until neither side has work left. If it fails, it is retried
with the normal backoff. The schedule uses only durations, so it does not depend on the node's wall clock.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import wait_for_any
from souverix.node.link.connection import LinkConnection
from souverix.node.link.dialling import RandomSource
from souverix.node.link.link_states import ESTABLISHED_STATES, LinkState
from souverix.tasks import first_done

POLL_S = 0.25
"""Interval for checking whether a scheduled connection can be closed."""

JITTER = 0.1
"""Maximum fraction by which the interval is randomly shortened, to spread out nodes that started together."""


Renew = Callable[[float], Awaitable[float]]
"""Prepares the certificate for an offline period in seconds. Returns that period, shortened if renewal is due
earlier.
"""


async def skip_renewal(pause_s: float) -> float:
    """Returns the offline period unchanged. Used by agents that have no certificate to renew."""
    return pause_s


@dataclass(eq=False)
class ConnectionSchedule:
    """Manages an agent's scheduled connections. If `interval_s` is 0, the agent stays connected.

    `is_working` returns whether work is in progress that should be reported before disconnecting. `has_unconfirmed`
    returns whether any reports or results are unacknowledged. `report` reports the node's state if it has changed.
    """

    interval_s: float
    connection: LinkConnection
    random_source: RandomSource
    is_working: Callable[[], bool]
    has_unconfirmed: Callable[[], bool]
    report: Callable[[], None]

    def __post_init__(self) -> None:
        self._link = self.connection.link
        #: Set from the welcome until the scheduled connection completes, including while a failed link reconnects.
        self._active = asyncio.Event()
        self._has_requested_leave = False
        self._pause_s = self.interval_s

    def on_welcome(self) -> None:
        """Starts a scheduled connection, or resumes it on a new link."""
        self._has_requested_leave = False
        self._active.set()

    def on_leave_answer(self, answer: nodelink_pb2.LeaveAnswer) -> None:
        """Disconnects if the controller approved the agent's request to disconnect and no new work has
        arrived since.
        """
        has_asked, self._has_requested_leave = self._has_requested_leave, False
        if has_asked and answer.granted and self._is_idle():
            self._active.clear()
            self.connection.close_scheduled(self._pause_s)

    async def wait_until_active(self) -> None:
        """Waits until the network may be used. Blocks only between scheduled connections."""
        if self.interval_s:
            await self._active.wait()

    async def run(self, stop: asyncio.Event, renew: Renew) -> None:
        """Closes each scheduled connection when its work is done, until `stop` is set."""
        while self.interval_s:
            await wait_for_any(stop, self._active, timeout_s=None)
            if stop.is_set():
                return
            await first_done(self._plan_pause(renew), stop.wait())  # Renewal can block on a TPM.
            await self._disconnect_when_idle(stop)

    async def _plan_pause(self, renew: Renew) -> None:
        """Chooses the time until the next scheduled connection, renewing the certificate first if necessary."""
        self._pause_s = await renew(self.interval_s * (1 - JITTER * self.random_source()))

    async def _disconnect_when_idle(self, stop: asyncio.Event) -> None:
        """Waits for all work to finish, sends a final report, and asks the controller for permission to disconnect."""
        has_reported = False
        while self._active.is_set() and not stop.is_set():
            if self.is_working():
                has_reported = False
            elif not has_reported:
                has_reported = True
                self.report()
            if self._is_idle() and not self._has_requested_leave:
                self._has_requested_leave = True
                self._link.request_leave(self._pause_s)
                self.connection.wake_writer()
            await wait_for_any(stop, timeout_s=POLL_S)

    def _is_idle(self) -> bool:
        link = self._link
        is_open = link.state in ESTABLISHED_STATES and link.state is not LinkState.RETURNING
        return is_open and not (link.has_unsent or self.is_working() or self.has_unconfirmed())
