"""Keeps the export to a receiver outside the federation running."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from typing import Protocol

from controller.replica.journal import Journal
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from souverix.telemetry.port import Instrument

_log = logging.getLogger(__name__)

#: Seconds before an export that failed is started again.
RETRY_S = 10.0


class Export(Protocol):
    """What is sent to one receiver."""

    name: str

    def waits_s(self) -> float:
        """Returns for how long something has waited for the receiver; 0 if nothing waits."""

    async def run(self, journal: Journal) -> None:
        """Sends until cancelled."""


class SupervisedExport:
    """One export, which is started again when it fails: no receiver may end a leadership."""

    def __init__(self, export: Export, errors: Instrument) -> None:
        self._export = export
        self._errors = errors

    async def run(self, journal: Journal) -> None:
        """Runs the export until cancelled."""
        while True:
            try:
                await self._export.run(journal)
            except Exception:  # noqa: BLE001 whatever it is
                _log.exception("export failed; restarting it", extra={"to": self._export.name})
                self._errors(1, self._export.name)
            await asyncio.sleep(RETRY_S)

    def gauges(self) -> Iterator[GaugeValue]:
        """Yields for how long something has waited for the receiver."""
        yield catalogue.RECEIVER_DELAY, self._export.waits_s(), self._export.name
