"""The events of a chaos run. Only their order matters; timestamps are saved to help find the matching log lines."""

import enum
import json
import threading
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path


class Outcome(enum.StrEnum):
    """The result of a write, as its client saw it."""

    ACKNOWLEDGED = enum.auto()
    FAILED = enum.auto()
    UNKNOWN = enum.auto()


class FaultKind(enum.StrEnum):
    """The faults that every run must include, in addition to the restores and the revocation."""

    KILL = enum.auto()
    PAUSE = enum.auto()
    PARTITION = enum.auto()


@dataclass(frozen=True, slots=True)
class Invoked:
    """A client is about to send a write, which creates a policy or issues a command. `key` is unique in the run."""

    key: str
    client: str
    is_command: bool = False


@dataclass(frozen=True, slots=True)
class Completed:
    """A write has returned."""

    key: str
    outcome: Outcome
    #: From the receipt: the domains whose controllers had stored the write.
    durable_at: tuple[str, ...] = ()
    error: str = ""


@dataclass(frozen=True, slots=True)
class Executed:
    """A node has started a command's script. The evidence comes from the script, not from Souverix."""

    key: str


@dataclass(frozen=True, slots=True)
class Injected:
    """A fault has hit a running process, or a link with open connections."""

    kind: FaultKind
    target: str


@dataclass(frozen=True, slots=True)
class Healed:
    """All faults have been removed."""


@dataclass(frozen=True, slots=True)
class Elected:
    """A replica of the replicated controller was found to be its leader."""

    replica: str


@dataclass(frozen=True, slots=True)
class Certified:
    """A replica or node holds its first certificate, or a newer one than before."""

    holder: str


@dataclass(frozen=True, slots=True)
class BackupStarted:
    """The backup for both restores is about to be taken."""


@dataclass(frozen=True, slots=True)
class Restored:
    """A domain's controller has lost its data, and is about to start from the backup."""

    domain: str
    #: The keys that other controllers held after the loss.
    surviving: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Contested:
    """Two partitioned controllers have acknowledged different versions of a policy."""

    key: str
    versions: tuple[str, ...]
    #: The version with which the operator resolves the conflict at the end of the run.
    chosen: str


@dataclass(frozen=True, slots=True)
class Imported:
    """A controller has reported a successful bundle import."""

    domain: str
    #: The policies that the exporter had before the export, and that the importer still lacks.
    missing: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Revoked:
    """The air-gapped site's controller has been revoked."""

    #: The site's policies that the region had imported by then.
    valid: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class LoadStopped:
    """The clients' last write has returned, at a time in Unix milliseconds."""

    time_ms: int


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of one replica at the end of the run."""

    replica: str
    #: The version and etag of each policy, by key.
    policies: Mapping[str, str]
    #: The delivery state of each command, by key.
    commands: Mapping[str, str]
    #: The head of each stream that all levels share.
    streams: Mapping[str, str]
    #: The kind and cause of each open attention item.
    alerts: tuple[tuple[str, str], ...] = ()
    #: The sorted versions in each policy's conflict records, by key.
    conflicts: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    #: The sorted keys of the air-gapped site's policies, or None if the replica does not replicate the site.
    site_policies: tuple[str, ...] | None = None
    #: When each peer's state was last found to match, in Unix milliseconds, by domain. Only a leader compares state.
    verified_ms: Mapping[str, int] = field(default_factory=dict)
    #: The domains of the peers whose state differed at the last comparison.
    mismatched_peers: tuple[str, ...] = ()

    @property
    def domain(self) -> str:
        """The domain of the replica's controller."""
        return self.replica.partition("/")[0]

    @property
    def keys(self) -> set[str]:
        """The keys of all writes that the replica shows."""
        return {*self.policies, *self.commands}


Event = (
    Invoked
    | Completed
    | Executed
    | Injected
    | Healed
    | Elected
    | Certified
    | BackupStarted
    | Restored
    | Contested
    | Imported
    | Revoked
    | LoadStopped
    | Snapshot
)


def select[E: Event](events: Iterable[Event], kind: type[E]) -> list[E]:
    """Returns the events of one type, in order."""
    return [event for event in events if isinstance(event, kind)]


class History:
    """Records events from any thread, and appends them to `path` as JSON lines."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._events: list[Event] = []
        self._lock = threading.Lock()

    def record(self, *events: Event) -> None:
        """Appends events."""
        with self._lock, self._path.open("a") as file:
            self._events += events
            for event in events:
                header = {"time": datetime.now(UTC).isoformat(), "event": type(event).__name__}
                print(json.dumps(header | asdict(event)), file=file)

    def events(self) -> list[Event]:
        """Returns a copy of the events so far."""
        with self._lock:
            return list(self._events)
