"""The logs that only one replica can have: in SQLite, or in its own single etcd. Such a log can move away once."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from controller.config.sections import ControllerConfig
from controller.eventlog.encoding import decode_head
from controller.eventlog.errors import LogCorrupt
from controller.eventlog.port import Head
from souverix.trust.durable_files import write_durably

#: Their names in `data_dir`.
SQLITE, OWN_ETCD = "log.sqlite", "etcd"

#: The directory of a member of the replicas' own cluster.
MEMBER = "member"

MOVED_FILE = "log-moved.json"


def is_shared(config: ControllerConfig) -> bool:
    """Tells whether the settings name a store that several replicas can use."""
    return config.log.kind == "etcd" and bool(config.log.endpoints or config.log.member_address)


def local_logs(data_dir: Path) -> list[str]:
    """Returns the names of those that exist."""
    proofs = {SQLITE: data_dir / SQLITE, OWN_ETCD: data_dir / OWN_ETCD / "data"}
    return [name for name, path in proofs.items() if path.exists()]


@dataclass(frozen=True, slots=True)
class MovedLog:
    """Says that a local log has a verified copy in etcd. Once this is stored, only the copy may be served."""

    #: The name and the identity of the local store.
    source: str
    source_identity: str
    #: The identity of the etcd cluster, and the prefix in it.
    target_identity: str
    prefix: str
    #: Where the copy starts and ends: stored heads, in hexadecimal.
    start: str
    head: str

    @property
    def heads(self) -> tuple[Head, Head]:
        """Where the copy starts and ends."""
        return decode_head(bytes.fromhex(self.start)), decode_head(bytes.fromhex(self.head))

    @classmethod
    def read(cls, data_dir: Path) -> MovedLog | None:
        """Returns None if no log has moved. Raises `LogCorrupt`."""
        try:
            return cls(**json.loads((data_dir / MOVED_FILE).read_bytes()))
        except (FileNotFoundError, NotADirectoryError):
            return None
        except (OSError, ValueError, TypeError) as error:
            raise LogCorrupt(f"{data_dir / MOVED_FILE} is unreadable: {error}") from error

    def write(self, data_dir: Path) -> None:
        """Stores it durably. Raises `OSError`."""
        write_durably(data_dir / MOVED_FILE, json.dumps(asdict(self)).encode())
