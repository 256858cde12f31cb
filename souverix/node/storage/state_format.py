"""The state directory's format version, which every process checks before writing to the directory."""

from pathlib import Path

from souverix.formats.data_directory import DirectoryFormat, UnsupportedFormat
from souverix.node.errors import StateDirUnusable

STATE_FORMAT = DirectoryFormat(
    version=5,
    data_files=("agent.db", "relay.db"),
    start_over="enroll this machine again with `souverix-node join`",
    earlier_versions=(4,),
)
"""New tables and nullable columns must not bump the version, so that the old agent can start
after a failed update.
"""


def check_state_format(path: Path) -> int:
    """Returns the state directory's format version, or raises StateDirUnusable if this build cannot use it.

    Writes nothing. Only `StateDir.open` migrates an earlier format, which all other readers can use as it is.
    """
    try:
        return STATE_FORMAT.check(path)
    except UnsupportedFormat as error:
        raise StateDirUnusable(str(error)) from error
    except OSError as error:
        raise StateDirUnusable(
            f"cannot use state directory {path}: {error.strerror}; choose another with --state-dir"
        ) from error


def needs_migration(path: Path) -> bool:
    """Returns whether the state directory at `path` has an earlier format. Raises StateDirUnusable."""
    return check_state_format(path) != STATE_FORMAT.version
