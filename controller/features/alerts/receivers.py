"""Supervises exports to external receivers and restarts them when they fail."""

import asyncio
import logging
from collections.abc import Iterator
from typing import Protocol

from controller.replica.journal import Journal
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from souverix.telemetry.port import Instrument

_log = logging.getLogger(__name__)

#: Delay before restarting a failed export, in seconds.
RESTART_DELAY_S = 10.0


class Export(Protocol):
    """A background task that sends messages to one external receiver."""

    name: str

    def delivery_delay_s(self) -> float:
        """Returns the age of the oldest undelivered message in seconds, or 0 if no messages are pending."""

    async def run(self, journal: Journal) -> None:
        """Sends messages until cancelled."""


class SupervisedExport:
    """Restarts an export when it fails, so that a faulty receiver cannot make the leader step down."""

    def __init__(self, export: Export, errors: Instrument) -> None:
        self._export = export
        self._errors = errors

    async def run(self, journal: Journal) -> None:
        """Runs the export until cancelled."""
        while True:
            try:
                await self._export.run(journal)
            except Exception:  # noqa: BLE001 restart after any error
                _log.exception("export failed; restarting it", extra={"to": self._export.name})
                self._errors(1, self._export.name)
            await asyncio.sleep(RESTART_DELAY_S)

    def gauges(self) -> Iterator[GaugeValue]:
        """Yields the receiver's delivery delay."""
        yield catalogue.RECEIVER_DELAY, self._export.delivery_delay_s(), self._export.name
