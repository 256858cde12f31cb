"""A node whose components change and soak, with the real updater `files` and a clock that the test advances."""

from collections.abc import Callable
from pathlib import Path

from souverix.node.updates.component import Component
from souverix.node.updates.declaration import PAYLOADS_DIRECTORY, ComponentSettings
from souverix.node.updates.records import ComponentRecord, Target, read_record, write_record
from souverix.node.updates.states import UpdateState
from tests.unit.node.updates.delivered import ENVIRONMENT, install_by_hand, store_archive

SOAK_S = 40.0
GROUP = ("modem", "app")

HOOK = '#!/bin/sh\n[ ! -e "$DIRECTORY/busy" ] || { echo noise; echo "a call is on"; exit 75; }\n'


class Node:
    """The components of one updater service, with manual clocks."""

    secrets_directory = ""

    def __init__(self, path: Path, *names: str) -> None:
        self.path, self._names = path, sorted(names or ["app"])
        self.now_s, self.ahead_s = 0.0, 1e6
        (path / "restarts").touch()
        (path / "hook").write_text(HOOK)
        (path / "hook").chmod(0o755)
        for name in self._names:
            install_by_hand(path / name)
        self.start()

    def start(self) -> None:
        """Starts the components, as after a process restart."""
        self._components: dict[str, Component] = {}
        for name in self._names:
            settings = ComponentSettings(
                updater="files",
                environment={"DIRECTORY": str(self.path / name), **ENVIRONMENT},
                start_timeout_s=8.0,
                healthy_s=0.5,
                before_change=str(self.path / "hook"),
                config_directory=str(self.path / name / "config"),
            )
            self._components[name] = Component(
                name,
                settings,
                self.path,
                self.path,
                wall_us=lambda: int((self.now_s + self.ahead_s) * 1e6),
                monotonic_s=lambda: self.now_s,
                members=self._components,
                secrets_directory=self.secrets_directory,
            )

    def release(self, version: str, *files: str, name: str = "app") -> Target:
        """Returns a rollout target whose content is already downloaded."""
        payloads = self.path / "components" / name / PAYLOADS_DIRECTORY
        payload = store_archive(payloads, f"program-{version}", *files)
        group = GROUP if len(self._names) > 1 else ()
        return Target(version=version, payload=payload, attempt="a", soak_s=SOAK_S, group=group)

    def want(self, target: Target, name: str = "app") -> None:
        write_record(self.path / "components" / name, target)

    def run_until(self, is_done: Callable[[], object], within_s: float = 30.0) -> None:
        end_s = self.now_s + within_s
        while not is_done():
            assert self.now_s < end_s, [self.record(name).updates for name in self._names]
            self.now_s += max(0.01, min(1.0, *(component.step() for component in self._components.values())))

    def run_for(self, duration_s: float) -> None:
        end_s = self.now_s + duration_s
        self.run_until(lambda: self.now_s >= end_s, duration_s)

    def reach(self, *states: UpdateState, name: str = "app", within_s: float = 30.0) -> None:
        """Runs until a component's updates have these states, the newest first."""
        self.run_until(lambda: self.states(name) == [*states], within_s)

    def record(self, name: str = "app") -> ComponentRecord:
        return read_record(self.path / "components" / name, ComponentRecord) or ComponentRecord()

    def states(self, name: str = "app") -> list[UpdateState]:
        return [update.state for update in self.record(name).updates]

    def reason(self, name: str = "app") -> str:
        return self.record(name).updates[0].reason

    def kill(self, name: str = "app") -> Path:
        """Makes the active release fail. Returns the marker file that causes the failure."""
        file = (self.path / name / "current/bad").resolve()
        file.touch()
        return file

    @property
    def restarts(self) -> list[str]:
        return (self.path / "restarts").read_text().splitlines()
