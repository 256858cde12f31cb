"""Tracks the configured and advertised addresses of the parent's replicas.

Advertised addresses are persisted in a metadata record, so they are shared by all replicas and survive restarts.
"""

import asyncio
import json
import logging

from controller.eventlog.errors import LogError
from controller.replica.durable_record import DurableRecord
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from souverix.dial.learned_addresses import is_direct, learn_addresses
from souverix.dial.routes import Route
from souverix.v1.replica_pb2 import ReplicaAddresses

_log = logging.getLogger(__name__)

RECORD_NAME = "parent-addresses"


class ParentAddresses:
    """The addresses used to connect to the parent. Empty for the root controller."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        parent = replica.config.parent
        self._configured = list(parent.addresses) if parent is not None else []
        self._learned: list[str] = []
        self._change_event = asyncio.Event()

    @property
    def current(self) -> list[str]:
        """The configured addresses, then the learned ones."""
        return [*self._configured, *self._learned]

    async def load(self) -> None:
        """Loads the persisted addresses, discarding them if the configured addresses have changed since."""
        if self._change_event.is_set():
            return
        try:
            record = await self._replica.log.get_record(RECORD_NAME)
        except LogError:
            return  # Keep using the previously loaded addresses.
        if self._change_event.is_set():
            return
        try:
            stored = json.loads(record)
            self._learned = stored["learned"] if stored["configured"] == self._configured else []
        except ValueError, LookupError, TypeError:
            self._learned = []  # The record is missing or has another format. The parent advertises them again.

    def learn(self, advertised_addresses: ReplicaAddresses, route: Route) -> None:
        """Updates the learned addresses from an advertisement that the parent sent over `route`."""
        direct = is_direct(route, self._learned, advertised_addresses.controllers)
        uses_tls = self._replica.credentials is not None
        previous_addresses = self._learned
        self._learned = learn_addresses(
            self._configured,
            previous_addresses,
            advertised_addresses.controllers,
            route,
            direct=direct,
            uses_tls=uses_tls,
        )
        if self._learned != previous_addresses:
            _log.info("learned the parent's addresses", extra={"addresses": self.current})
            self._change_event.set()

    async def run(self, journal: Journal) -> None:
        """Persists the learned addresses whenever they change, until cancelled."""
        record = DurableRecord(self._replica.log, journal, RECORD_NAME)
        try:
            while True:
                await self._change_event.wait()
                learned_addresses = self._learned
                stored = {"configured": self._configured, "learned": learned_addresses}
                await record.store(json.dumps(stored).encode())
                if learned_addresses == self._learned:
                    self._change_event.clear()
        finally:
            self._change_event.clear()
