"""The state directory's format version, which every process checks before writing to the directory."""

from pathlib import Path

from souverix.formats.data_directory import DirectoryFormat, UnsupportedFormat
from souverix.node.errors import StateDirUnusable

STATE_FORMAT = DirectoryFormat(
    version=5, data_files=("agent.db", "relay.db"), start_over="enroll this machine again with `souverix-node join`"
)
"""New tables and nullable columns must not bump the version, so that the old agent can start
after a failed update.
"""


def check_state_format(path: Path) -> None:
    """Raises StateDirUnusable if this build cannot use the state directory at `path`. Writes nothing."""
    try:
        STATE_FORMAT.check(path)
    except UnsupportedFormat as error:
        raise StateDirUnusable(str(error)) from error
    except OSError as error:
        raise StateDirUnusable(
            f"cannot use state directory {path}: {error.strerror}; choose another with --state-dir"
        ) from error
