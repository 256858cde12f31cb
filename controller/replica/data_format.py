"""The on-disk format of `controller.data_dir`, which every command checks before writing to the directory."""

from pathlib import Path

from controller.config.sections import ConfigError
from controller.eventlog.local_log import EMBEDDED_ETCD_DIR, SQLITE_FILE
from controller.replica.continuity import LAST_SEEN_HEAD_FILE
from souverix.formats.data_directory import DirectoryFormat, UnsupportedFormat

DATA_FORMAT = DirectoryFormat(
    version=6,
    data_files=(LAST_SEEN_HEAD_FILE, "store.sqlite", SQLITE_FILE, EMBEDDED_ETCD_DIR),
    start_over="set the controller up again with `souverix-controller init` or `join`",
)


def check_data_format(data_dir: Path) -> None:
    """Raises `ConfigError` if this build cannot use `data_dir`. Writes nothing."""
    try:
        DATA_FORMAT.check(data_dir)
    except UnsupportedFormat as error:
        raise ConfigError(f"controller.data_dir {error}") from error
    except OSError as error:
        raise ConfigError(f"failed to read controller.data_dir {data_dir}: {error.strerror}") from error
