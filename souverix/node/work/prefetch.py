"""Prefetches the payloads of upcoming versions, for example before a maintenance window. Installs nothing."""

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
from souverix.node.work.targets import build_targets
from souverix.payloads.errors import PayloadError
from souverix.tasks import first_done

BUSY_POLL_S = 1.0
"""Polling interval while the node is busy with a change."""

INITIAL_BACKOFF_S, MAX_BACKOFF_S = 30.0, 900.0
"""Exponential backoff after a failure. Prefetching is not urgent, and many nodes may be retrying."""


class Prefetcher:
    """Prefetches one payload at a time, and only while no change needs the network or disk.

    `is_working` returns whether the node is busy. Changes must download their payloads through `fetch_now`.
    """

    def __init__(self, components: Components, fetch: Fetch, is_working: Callable[[], bool]) -> None:
        self._components, self._fetch, self._is_working = components, fetch, is_working
        self._log = EventLog()
        self._interrupted = asyncio.Event()
        #: Held while prefetching.
        self._fetch_lock = asyncio.Lock()

    def receive(self, upcoming: action_pb2.ResolvedConfig | None = None) -> None:
        """Replaces the set of versions to prefetch. None clears it."""
        components, targets = self._components, {}
        # The error is reported once the version becomes the desired state.
        with suppress(AgentError):
            targets = build_targets(upcoming) if upcoming is not None else {}
        components.upcoming = {name: targets[name] for name in components.names if name in targets}
        self._interrupted.set()

    async def run(self, stop: asyncio.Event) -> None:
        """Prefetches payloads until `stop` is set."""
        backoff_s = INITIAL_BACKOFF_S
        while not stop.is_set():
            self._interrupted.clear()
            wait_s = None
            if self._components.upcoming and self._is_busy():
                wait_s = BUSY_POLL_S
            elif self._components.upcoming:
                try:
                    async with self._fetch_lock:
                        interruption = wait_for_any(stop, self._interrupted, timeout_s=None)
                        await first_done(self._fetch_all(), interruption)
                    backoff_s = INITIAL_BACKOFF_S
                except (PayloadError, OSError, AgentError) as error:
                    self._log.warning("upcoming_content_not_fetched", cause=error)
                    wait_s = random.uniform(backoff_s / 2, backoff_s)  # noqa: S311 it is no secret
                    backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
            await wait_for_any(stop, self._interrupted, timeout_s=wait_s)

    def _is_busy(self) -> bool:
        has_pending_update = any(
            update.state not in FINAL_STATES for update in self._components.pending_updates.values()
        )
        return has_pending_update or self._is_working()

    async def _fetch_all(self) -> None:
        components = self._components
        for name, target in components.upcoming.items():
            if self._is_busy():
                self._interrupted.set()
                return
            if components.needs_download(name, target):
                components.remove_old_payloads(name, target)
                for digest in components.missing_payloads(name, target):
                    await self._fetch(digest, components.payload_directory(name))
                self._log.info("upcoming_content_fetched", component=name, version=target.version)

    async def fetch_now(self, digest: str, directory: Path) -> object:
        """Downloads a payload for a change. Stops prefetching first, because it may be writing the same file."""
        self._interrupted.set()
        async with self._fetch_lock:
            pass
        return await self._fetch(digest, directory)
