"""Fetches the content of versions that the node will get later, such as in its window. It changes nothing."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from souverix.agent.v1 import action_pb2
from souverix.node.clock import wait_for_any
from souverix.node.errors import AgentError
from souverix.node.logs import EventLog
from souverix.node.updates.states import FINAL_STATES
from souverix.node.work.applier import Fetch
from souverix.node.work.components import Components
from souverix.node.work.targets import targets_of
from souverix.payloads.errors import PayloadError
from souverix.tasks import first_done

BUSY_PAUSE_S = 1.0
"""Seconds between two checks whether the change that the node is making has ended."""

FIRST_PAUSE_S, MAX_PAUSE_S = 30.0, 900.0
"""Pauses after a failure. They grow, because many nodes may wait, and none is in a hurry."""


class UpcomingContent:
    """Fetches one payload at a time, and only while no change needs the link or the disk.

    `is_working` tells whether the node has other work. A change must fetch with `fetch_now`.
    """

    def __init__(
        self, components: Components, fetch: Fetch, is_working: Callable[[], bool]
    ) -> None:
        self._components, self._fetch, self._is_working = components, fetch, is_working
        self._log = EventLog()
        self._interrupted = asyncio.Event()
        #: Held while content is fetched ahead.
        self._fetching = asyncio.Lock()

    def receive(self, upcoming: action_pb2.ResolvedConfig | None = None) -> None:
        """Takes the versions to fetch, in place of the earlier ones. None: nothing."""
        components, targets = self._components, {}
        with suppress(AgentError):  # It is refused with a reason when it is desired.
            targets = targets_of(upcoming) if upcoming is not None else {}
        components.upcoming = {name: targets[name] for name in components.names if name in targets}
        self._interrupted.set()

    async def run(self, stop: asyncio.Event) -> None:
        """Fetches until `stop` is set."""
        pause_s = FIRST_PAUSE_S
        while not stop.is_set():
            self._interrupted.clear()
            wait_s = None
            if self._components.upcoming and self._is_busy():
                wait_s = BUSY_PAUSE_S
            elif self._components.upcoming:
                try:
                    async with self._fetching:
                        ended = wait_for_any(stop, self._interrupted, timeout_s=None)
                        await first_done(self._fetch_all(), ended)
                    pause_s = FIRST_PAUSE_S
                except (PayloadError, OSError, AgentError) as error:
                    self._log.warning("upcoming_content_not_fetched", cause=error)
                    wait_s = random.uniform(pause_s / 2, pause_s)  # noqa: S311 it is no secret
                    pause_s = min(2 * pause_s, MAX_PAUSE_S)
            await wait_for_any(stop, self._interrupted, timeout_s=wait_s)

    def _is_busy(self) -> bool:
        missing_content = any(
            each.state not in FINAL_STATES for each in self._components.fetching.values()
        )
        return missing_content or self._is_working()

    async def _fetch_all(self) -> None:
        components = self._components
        for name, target in components.upcoming.items():
            if self._is_busy():
                self._interrupted.set()
                return
            if components.missing_content(name, target):
                components.remove_old_payloads(name, target)
                for digest in components.missing_payloads(name, target):
                    await self._fetch(digest, components.payloads(name))
                self._log.info("upcoming_content_fetched", component=name, version=target.version)

    async def fetch_now(self, digest: str, directory: Path) -> object:
        """Fetches a payload that a change needs. What is fetched ahead stops first: it may be the same file."""
        self._interrupted.set()
        async with self._fetching:
            pass
        return await self._fetch(digest, directory)
