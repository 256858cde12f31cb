"""The record of the scripts in a component's installed release (docs/reference/scripts.md).

Scripts run in other processes, which must not wait for an update and cannot trust the component's record, because the
agent can write it. So the updater service keeps the result of its own last inspection in its work directory.
"""

import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from souverix.files import write_durably
from souverix.node.updates.file_list import read_digests
from souverix.node.updates.pin_files import get_pins_version
from souverix.node.updates.records import Measurement
from souverix.node.updates.updater import CallResult
from souverix.settings.stored import from_stored_table

SCRIPTS_DIRECTORY: Final = "scripts"
"""The directory of a release that contains its scripts."""

_FILE: Final = "scripts.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseScripts:
    """An installed release that has scripts."""

    #: The unpacked release, without symlinks, so that a running script is unaffected when another release is activated.
    directory: str
    version: str
    #: The digest of the release's artifact. Empty if it is unknown or the release is corrupt.
    digest: str = ""
    #: The SHA-256 of each regular file that the artifact has in `SCRIPTS_DIRECTORY`, by file name.
    digests: dict[str, str] = field(default_factory=dict)
    #: The component's JSON configuration. Empty if it has none.
    config_file: str = ""
    #: Why the scripts must not run. Empty if they may.
    problem: str = ""
    #: The version of the pins file for which `problem` was determined, by path.
    pins_versions: dict[str, str] = field(default_factory=dict)

    def find_problem(self) -> str:
        """Returns why the scripts must not run now, or an empty string if they may."""
        # The updater service can be busy with another update for hours, and a removed signer must not wait for that.
        if any(get_pins_version(Path(file)) != version for file, version in self.pins_versions.items()):
            return f"the node's pinned signers have changed, and release {self.version} is not verified again yet"
        return self.problem


def find_release_scripts(inspection: CallResult, measurement: Measurement) -> ReleaseScripts | None:
    """Returns the scripts of an inspected release, or None if it has none. Raises ValueError."""
    directory, file_list = inspection.release_directory, inspection.file_list
    if directory is None or not os.path.isdir(directory / SCRIPTS_DIRECTORY):
        return None
    return ReleaseScripts(
        directory=os.path.realpath(directory),
        version=measurement.version,
        digest=measurement.digest,
        digests=read_digests(file_list, directory / SCRIPTS_DIRECTORY) if file_list else {},
        config_file=str(inspection.config_file or ""),
    )


def read_release_scripts(work_directory: Path) -> ReleaseScripts | None:
    """Returns the record in a component's work directory. The next inspection replaces an unreadable record."""
    try:
        return from_stored_table(ReleaseScripts, json.loads((work_directory / _FILE).read_bytes()))
    except OSError, ValueError, TypeError:
        return None


def write_release_scripts(work_directory: Path, release: ReleaseScripts | None) -> None:
    """Replaces the record in a component's work directory if it differs. Raises OSError, and then leaves no record."""
    if release == read_release_scripts(work_directory):
        return
    file = work_directory / _FILE
    if release is None:
        file.unlink(missing_ok=True)
        return
    try:
        write_durably(file, json.dumps(asdict(release), indent=1).encode(), private=True)
    except OSError:
        file.unlink(missing_ok=True)  # An outdated record could allow a release that is no longer trusted.
        raise
