"""A node's applier, with scripted components."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from souverix.agent.v1 import action_pb2
from souverix.fleetsim.host import SyntheticHost
from souverix.node.clock import first_set
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.configuration import ConfigurationStore
from souverix.node.storage.identity import Identity
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.work.applier import Applier
from souverix.node.work.components import Components
from souverix.node.work.reporter import Reporter
from souverix.payloads.errors import (
    PayloadError,
)
from tests.unit.node.made_up import NODE, SetClock, database

SLOW, QUICK = (f"sha256:{letter * 64}" for letter in "ab")


class Node:
    """A node to which one of two contents never arrives."""

    def __init__(self, path: Path, *others: str) -> None:
        store = database(path)
        identity = Identity(store, NODE)
        self.components = Components(
            path, dict.fromkeys(("gateway", *others), ComponentSettings(updater="files")), "gateway"
        )
        self.backlog = Backlog(store, identity)
        reporter = Reporter(
            SyntheticHost(NODE, 1),
            identity,
            self.backlog,
            ConfigurationStore(path / "config", store, NODE),
            software_version="",
            clock=SetClock().clock(),
            chance=lambda: 0.5,
            on_append=lambda: None,
            components=self.components,
            max_report_age_s=3600.0,
        )
        self.applier = Applier(reporter, self.components, self._fetch, lambda: self.is_linked)
        self.is_linked = True
        self.error: PayloadError | None = None
        self.fails_after_s = 0.0
        self.asked: list[str] = []

    async def _fetch(self, digest: str, directory: Path) -> None:
        self.asked.append(digest)
        if self.error:
            await first_set(asyncio.Event(), timeout_s=self.fails_after_s)
            raise self.error
        if digest == SLOW:
            await asyncio.Event().wait()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        stop = asyncio.Event()
        work = asyncio.create_task(self.applier.run(stop))
        try:
            yield
        finally:
            stop.set()
            await work


def wanted(version: str, digest: str) -> action_pb2.ResolvedConfig:
    return action_pb2.ResolvedConfig(target_version=version, payload_digest=digest)
