"""Single-replica logs, stored in SQLite or a standalone embedded etcd, and their one-time move to a shared etcd."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from controller.config.sections import ControllerConfig
from controller.eventlog.encoding import decode_head
from controller.eventlog.errors import LogCorrupt
from controller.eventlog.port import Head
from souverix.files import write_durably
from souverix.settings.stored import select_known_fields

#: Names of the local stores in `data_dir`.
SQLITE_FILE, EMBEDDED_ETCD_DIR = "log.sqlite", "etcd"

#: Name of the etcd directory when the replicas form an embedded etcd cluster.
MEMBER_DIR = "member"

MOVED_FILE = "log-moved.json"


def is_shared(config: ControllerConfig) -> bool:
    """Returns whether the configured store can be shared by multiple replicas."""
    return config.log.kind == "etcd" and bool(config.log.endpoints or config.log.member_address)


def find_local_logs(data_dir: Path) -> list[str]:
    """Returns the names of the local stores that exist in `data_dir`."""
    store_paths = {SQLITE_FILE: data_dir / SQLITE_FILE, EMBEDDED_ETCD_DIR: data_dir / EMBEDDED_ETCD_DIR / "data"}
    return [name for name, path in store_paths.items() if path.exists()]


@dataclass(frozen=True, slots=True)
class MovedLog:
    """A marker that a local log has been copied to etcd and verified. Once it exists, only the copy may be used."""

    #: The name and identity of the local store.
    source: str
    source_identity: str
    #: The ID of the target etcd cluster, and the key prefix.
    target_identity: str
    prefix: str
    #: The start and head positions of the copy, hex-encoded.
    start: str
    head: str

    @property
    def heads(self) -> tuple[Head, Head]:
        """The decoded start and head positions of the copy."""
        return decode_head(bytes.fromhex(self.start)), decode_head(bytes.fromhex(self.head))

    @classmethod
    def read(cls, data_dir: Path) -> MovedLog | None:
        """Reads the marker, or returns None if the log has not been moved. Raises `LogCorrupt`."""
        try:
            return cls(**select_known_fields(cls, json.loads((data_dir / MOVED_FILE).read_bytes())))
        except FileNotFoundError, NotADirectoryError:
            return None
        except (OSError, ValueError, TypeError) as error:
            raise LogCorrupt(f"failed to read {data_dir / MOVED_FILE}: {error}") from error

    def write(self, data_dir: Path) -> None:
        """Writes the marker durably. Raises `OSError`."""
        write_durably(data_dir / MOVED_FILE, json.dumps(asdict(self)).encode())
