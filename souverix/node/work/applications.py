"""Tracks the applications that the desired state has added to this node (docs/use/applications.md).

The updater service does not trust the agent, and repeats all checks.
"""

import shutil
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from souverix.files import write_durably
from souverix.node.errors import UpdateFailed
from souverix.node.updates.declaration import (
    APPLICATION_FILE,
    COMPONENTS_DIRECTORY,
    is_component_name,
    list_applications,
)
from souverix.settings.applications import MAX_APPLICATIONS, REMOVALS


class ApplicationNames:
    """The requested and the installed applications, excluding `configured_names` from the configuration file.

    Installations outlive the agent's state directory. Even the first report must name them, because the controller
    protects only the configurations of reported components.
    """

    def __init__(
        self,
        state_dir: Path,
        configured_names: Collection[str],
        updaters: Sequence[str],
        list_installed: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._state_dir, self._configured_names, self._list_installed = state_dir, configured_names, list_installed
        #: The updaters that the node owner allows.
        self.updaters = updaters
        self.names: list[str] = []
        #: The applications that have a directory on the node.
        self.installed_names: Collection[str] = ()
        self.reload()

    def reload(self) -> None:
        """Reloads the names from disk."""
        self.installed_names = self._list_installed() if self.updaters else ()
        self.names = sorted({*list_applications(self._state_dir), *self.installed_names} - {*self._configured_names})

    def admit(self, updaters: Mapping[str, str]) -> str:
        """Registers applications, given as a map of name to updater. Returns any rejection reasons as one string."""
        rejections = []
        for name, updater in sorted(updaters.items()):
            try:
                self._admit(name, updater)
            except UpdateFailed as error:
                rejections.append(f"{name[:63]}: {error}")
        return "; ".join(rejections[:MAX_APPLICATIONS])

    def _admit(self, name: str, updater: str) -> None:
        if name in self._configured_names:
            raise UpdateFailed(
                "the component is defined in the node's configuration file and cannot be added or removed remotely"
            )
        if updater in REMOVALS and (self.updaters or name not in self.names):
            return
        if updater not in self.updaters:
            raise UpdateFailed(f"updater {updater[:63]!r} is not allowed by applications.updaters on the node")
        if name in self.names:
            return
        # "lock" would collide with the updater service's lock file.
        if not is_component_name(name) or name == "lock":
            raise UpdateFailed("invalid or reserved application name")
        if len(self.names) >= MAX_APPLICATIONS:
            raise UpdateFailed(
                f"the node has reached its limit of {MAX_APPLICATIONS} applications; purge an application first"
            )
        directory = self._state_dir / COMPONENTS_DIRECTORY / name
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_durably(directory / APPLICATION_FILE, b"")
        except OSError as error:
            raise UpdateFailed(f"failed to write to {directory}: {error.strerror}") from error
        self.reload()

    def forget(self, name: str) -> None:
        """Deletes the agent's files for an application."""
        shutil.rmtree(self._state_dir / COMPONENTS_DIRECTORY / name, ignore_errors=True)
        self.reload()
