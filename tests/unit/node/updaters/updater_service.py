"""Runs the real updater service with one component, and sets its targets as an agent would."""

import json
import os
import shutil
import sys
from collections.abc import Callable

from souverix.node.updates import records
from souverix.node.updates.declaration import APPLICATION_FILE, PAYLOADS_DIRECTORY
from souverix.node.updates.states import UpdateState
from souverix.payloads.files import payload_file_name
from souverix.trust.canonical_json import canonical_object
from tests.support.processes.starter import ProcessStarter
from tests.unit.node.updaters.updater_harness import Target, Updater


class Application:
    """An application that uses an updater's program, name and environment variables."""

    def __init__(self, start_process: ProcessStarter, updater: Updater) -> None:
        own_directory, name = updater.own_directory, updater.environment["SOUVERIX_COMPONENT"]
        self._updater = updater.program.name
        self.directory = own_directory / "applications" / name
        self._shared = own_directory / "state/components" / name
        self._shared.joinpath(PAYLOADS_DIRECTORY).mkdir(parents=True)
        self._shared.joinpath(APPLICATION_FILE).touch()
        settings = own_directory / "node.toml"
        settings.write_text(
            f'[applications]\nupdaters = ["{self._updater}"]\ndirectory = "{self.directory.parent}"\n'
            "inspect_interval_s = 1\nhealthy_s = 0.01\n"
        )
        self._process = start_process(
            "updates",
            [sys.executable, "-P", "-m", "souverix.node.updates", settings, own_directory / "state"],
            env={**os.environ, **updater.environment},
        )

    @property
    def record(self) -> records.ComponentRecord:
        """The service's stored record of the component."""
        return records.read_record(self._shared, records.ComponentRecord) or records.ComponentRecord()

    def after(self, action: Callable[[], object]) -> tuple[UpdateState, str]:
        """Runs an action, and returns the final state and reason of the resulting update."""
        before = self.record.history[:1]
        action()
        self._process.wait_until(lambda: self.record.history[:1] != before, "an update ends", within_s=180)
        last = self.record.history[0]
        return last.state, last.reason

    def update_to(self, release: Target, **values: object) -> tuple[UpdateState, str]:
        """Declares a release with a configuration."""
        assert release.payload
        shutil.copy(release.payload, self._shared / PAYLOADS_DIRECTORY / payload_file_name(release.digest))
        target = records.Target(
            version=release.version,
            payload=release.digest,
            config=canonical_object(json.dumps(values).encode()),
            updater=self._updater,
        )
        return self.after(lambda: records.write_record(self._shared, target))

    def end(self, removal: str) -> tuple[UpdateState, str]:
        """Declares the application as removed or purged."""
        target = records.Target(updater=removal)
        return self.after(lambda: records.write_record(self._shared, target))
