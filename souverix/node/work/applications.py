"""The names of the components that declarations have added to this node (docs/use/applications.md).

The updating process checks everything again, because it does not trust the agent.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from souverix.node.errors import UpdateFailed
from souverix.node.updates.declaration import (
    APPLICATION_FILE,
    COMPONENTS_DIRECTORY,
    is_component_name,
    list_applications,
)
from souverix.settings.applications import MAX_APPLICATIONS, REMOVALS
from souverix.trust.durable_files import write_durably


class ApplicationNames:
    """The applications in the agent's state directory. `own` are the components of the settings."""

    def __init__(self, state_dir: Path, own: Collection[str], updaters: Sequence[str]) -> None:
        self._state_dir, self._own = state_dir, own
        #: The updaters that the owner allows.
        self.updaters = updaters
        self.names: list[str] = []
        self.reload()

    def reload(self) -> None:
        """Reads the names. The updating process adds those that the agent has lost."""
        self.names = [name for name in list_applications(self._state_dir) if name not in self._own]

    def admit(self, updaters: Mapping[str, str]) -> str:
        """Takes the updaters of components, by name. Returns why some cannot be added or removed; empty if all can."""
        refusals = []
        for name, updater in sorted(updaters.items()):
            try:
                self._admit(name, updater)
            except UpdateFailed as refusal:
                refusals.append(f"{name[:63]}: {refusal}")
        return "; ".join(refusals[:MAX_APPLICATIONS])

    def _admit(self, name: str, updater: str) -> None:
        if name in self._own:
            raise UpdateFailed("it is declared in the node's own settings")
        if updater in REMOVALS and (self.updaters or name not in self.names):
            return
        if updater not in self.updaters:
            raise UpdateFailed(f"the node's owner has not allowed the updater {updater[:63]!r}")
        if name in self.names:
            return
        # The updating process has a file of this name among the components' directories.
        if not is_component_name(name) or name == "lock":
            raise UpdateFailed("no application can have this name")
        if len(self.names) >= MAX_APPLICATIONS:
            raise UpdateFailed(f"the node has {MAX_APPLICATIONS} applications: purge one")
        directory = self._state_dir / COMPONENTS_DIRECTORY / name
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_durably(directory / APPLICATION_FILE, b"")
        except OSError as error:
            raise UpdateFailed(f"{directory} cannot be written: {error.strerror}") from error
        self.reload()

    def forget(self, name: str) -> None:
        """Deletes the agent's files of an application."""
        shutil.rmtree(self._state_dir / COMPONENTS_DIRECTORY / name, ignore_errors=True)
        self.reload()
