"""Logs a warning whenever the configuration file starts to disagree with the replicated state."""

import asyncio
import logging

from controller.config.mismatches import ConfigMismatch, find_config_mismatches
from controller.pki.ca_files import find_ca_mismatches
from controller.replica.replica import Replica
from federation.state.applied import AppliedCommit, Topic, listens_to

_log = logging.getLogger(__name__)


class ConfigMismatchReporter:
    """Watches for configuration mismatches. Runs on every replica, because each has its own configuration file."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._logged_mismatches: list[ConfigMismatch] = []

    async def run(self) -> None:
        """Logs new mismatches until cancelled."""
        await self._replica.wait_until_replayed()
        self._report()
        with self._replica.changes.listen(self._on_commit):
            await asyncio.Event().wait()

    @listens_to(Topic.AUTHORITY_CHANGES)
    def _on_commit(self, _: AppliedCommit) -> None:
        self._report()

    def _report(self) -> None:
        config, state = self._replica.config, self._replica.state
        mismatches = [*find_config_mismatches(config, state), *find_ca_mismatches(config, state)]
        for mismatch in mismatches:
            if mismatch not in self._logged_mismatches:
                fields = {"setting": mismatch.setting, "reason": mismatch.message}
                _log.warning("configured value differs from the replicated state", extra=fields)
        self._logged_mismatches = mismatches
