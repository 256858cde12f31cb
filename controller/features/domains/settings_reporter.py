"""Logs the settings that differ from the log, each once while it does."""

from __future__ import annotations

import asyncio
import logging

from controller.config.differences import ConfigMismatch, find_config_mismatches
from controller.pki.authority_files import find_ca_mismatches
from controller.replica.replica import Replica
from federation.state.applied import AppliedCommit

_log = logging.getLogger(__name__)


class SettingsReporter:
    """Follows the log of one replica. Each replica has its own settings."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._logged: list[ConfigMismatch] = []

    async def run(self) -> None:
        """Logs differences until cancelled."""
        await self._replica.replayed()
        self._report()
        with self._replica.changes.listen(self._on_commit):
            await asyncio.Event().wait()

    def _on_commit(self, applied: AppliedCommit) -> None:
        if applied.authority_changed:
            self._report()

    def _report(self) -> None:
        config, state = self._replica.config, self._replica.state
        found = [*find_config_mismatches(config, state), *find_ca_mismatches(config, state)]
        for each in found:
            if each not in self._logged:
                fields = {"setting": each.setting, "reason": each.message}
                _log.warning("a setting differs from the log", extra=fields)
        self._logged = found
