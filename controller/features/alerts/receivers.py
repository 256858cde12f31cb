"""Starts what the configuration sends to receivers outside the federation."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from functools import partial
from typing import Protocol

from controller.features.alerts.audit_export import AuditExport
from controller.features.attention.feed import AttentionFeed
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.telemetry import catalogue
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


class Receivers:
    """All receivers of one replica. Raises `ConfigError` if a file of their settings cannot be used."""

    def __init__(self, replica: Replica, feed: AttentionFeed) -> None:
        config = replica.config
        self._exports: list[Export] = []
        if config.audit_receiver is not None:
            self._exports.append(AuditExport(replica, config.audit_receiver))
        if config.webhooks:
            # Most controllers have none, and need no HTTP client.
            from controller.features.alerts.webhooks import Webhook

            self._exports += (Webhook(replica, feed, each) for each in config.webhooks)
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        for export in self._exports:
            replica.add_duty(partial(keep_sending, export, errors), patient=True)

    def waits_s(self) -> Iterator[tuple[str, float]]:
        """Yields for how long something has waited for each receiver, by its name."""
        for export in self._exports:
            yield export.name, export.waits_s()


async def keep_sending(export: Export, errors: Instrument, journal: Journal) -> None:
    """Runs an export until cancelled. If it fails, it is started again: no receiver may end a mastership."""
    while True:
        try:
            await export.run(journal)
        except Exception:  # noqa: BLE001 whatever it is
            _log.exception("an export failed, and is started again", extra={"to": export.name})
            errors(1, export.name)
        await asyncio.sleep(RETRY_S)
