"""The addresses of the parent's replicas: those in the settings, and those that the parent has named.

The learned ones are a record beside the log, so that every replica has them, also after a restart.
"""

from __future__ import annotations

import asyncio
import json
import logging

from controller.eventlog.errors import LogError
from controller.replica.durable_record import DurableRecord
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from souverix.dial.learning import is_direct, learn
from souverix.dial.routes import Route
from souverix.v1.replica_pb2 import ReplicaAddresses

_log = logging.getLogger(__name__)

RECORD = "parent-addresses"


class ParentAddresses:
    """The addresses that one replica dials. The root has none."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        parent = replica.config.parent
        self._configured = list(parent.addresses) if parent is not None else []
        self._learned: list[str] = []
        self._changed = asyncio.Event()

    @property
    def current(self) -> list[str]:
        """The configured addresses, then the learned ones."""
        return [*self._configured, *self._learned]

    async def load(self) -> None:
        """Reads what a leader has learned, unless an operator has edited the configured addresses since."""
        if self._changed.is_set():
            return
        try:
            record = await self._replica.log.get_record(RECORD)
        except LogError:
            return  # The addresses that were read last are the best that we have.
        stored = json.loads(record or "{}")
        if not self._changed.is_set():
            is_current = stored.get("configured") == self._configured
            self._learned = stored["learned"] if is_current else []

    def learn(self, advertised: ReplicaAddresses, route: Route) -> None:
        """Takes the addresses that the parent at the end of `route` has named."""
        direct = is_direct(route, self._learned, advertised.controllers)
        uses_tls = self._replica.credentials is not None
        before = self._learned
        self._learned = learn(
            self._configured,
            before,
            advertised.controllers,
            route,
            direct=direct,
            uses_tls=uses_tls,
        )
        if self._learned != before:
            _log.info("learned the parent's addresses", extra={"addresses": self.current})
            self._changed.set()

    async def run(self, journal: Journal) -> None:
        """Stores what is learned, until cancelled."""
        record = DurableRecord(self._replica.log, journal, RECORD)
        try:
            while True:
                await self._changed.wait()
                learned = self._learned
                stored = {"configured": self._configured, "learned": learned}
                await record.store(json.dumps(stored).encode())
                if learned == self._learned:
                    self._changed.clear()
        finally:
            self._changed.clear()
