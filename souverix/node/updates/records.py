"""What the agent and the updating process write down for each other, as JSON files, one directory a component.

`target.json` says what a component should be: the agent writes it. `record.json` says what it is, and which updates
were made: the updating process writes it. It is also the journal from which that process continues after a crash.
"""

from __future__ import annotations

import hashlib
import json
import re
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, TypeVar

from souverix.node.updates.states import State
from souverix.settings.declaration import Rule, from_table
from souverix.trust.durable_files import write_durably

T = TypeVar("T")

TARGET_FILE = "target.json"
RECORD_FILE = "record.json"

RESTART = "restart "
"""Begins the command of a target that only restarts the component, which is like it already. This is no field of its
own, because an agent and an updating process of different versions read the same files."""

RUNNING_FILE = "running"
"""Exists while an updater changes the component. It holds the id of the call."""

MAX_HISTORY = 20
"""Most finished updates that are kept."""

_Version = Annotated[str, Rule("text without NUL", lambda text: "\0" not in text)]

#: It becomes the name of a file.
_Digest = Annotated[str, Rule("a digest", re.compile(r"(sha256:[0-9a-f]{64})?").fullmatch)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """What a component should be."""

    #: Empty: any version is right.
    version: _Version = ""
    #: Digest of the version's content, "sha256:…". Empty: the updater gets the content by itself.
    payload: _Digest = ""
    #: The configuration in canonical JSON; of finished updates only its digest, because it can be large. Empty: the
    #: component keeps the one that it has.
    config: str = ""
    #: Names the command that asked for it. Such a target is tried once. Empty: it holds until there is another one.
    command: str = ""
    #: What holds again after the command. None: nothing.
    standing: Target | None = None
    #: Name of the configuration, for people.
    config_name: str = ""
    #: Policy from which it comes, and its version.
    policy: str = ""
    policy_version: str = ""

    @property
    def key(self) -> str:
        """Equal for targets that are the same to the component. A failed one is not tried again."""
        parts = (self.version, self.payload, self.config_hash, self.command)
        return hashlib.sha256("\0".join(parts).encode()).hexdigest()

    @property
    def config_hash(self) -> str:
        """Digest of the configuration, "sha256:…"; empty if there is none."""
        if not self.config or self.config.startswith("sha256:"):
            return self.config
        return f"sha256:{hashlib.sha256(self.config.encode()).hexdigest()}"

    @property
    def is_restart(self) -> bool:
        """Whether the component should only restart."""
        return self.command.startswith(RESTART)

    @property
    def is_empty(self) -> bool:
        """Whether nothing is desired."""
        return not (self.version or self.config or self.is_restart)


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """What an updater measured."""

    version: str = ""
    #: In canonical JSON. Empty: there is none.
    config: str = ""
    #: "ok", "degraded" or "failed". Empty: the component has no health of its own.
    health: str = ""
    reason: str = ""
    values: dict[str, str] = field(default_factory=dict)

    def fits(self, target: Target) -> bool:
        """Whether version and configuration are those of the target."""
        return target.version in ("", self.version) and target.config in ("", self.config)


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """One update. Times are microseconds since 1970."""

    target: Target
    #: What was there before, for the way back.
    previous: Target
    state: State = State.STAGING
    reason: str = ""
    start_us: int = 0
    #: When it reached this state.
    change_us: int = 0
    #: How often the updating process ended while the updater did the work of this state.
    interruptions: int = 0

    def summary(self) -> Update:
        """The update without its configurations."""
        target = replace(self.target, config=self.target.config_hash)
        return replace(
            self, target=target, previous=replace(self.previous, config=self.previous.config_hash)
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """What is known of a component. None and empty: nothing yet."""

    measured: Measured | None = None
    #: Why it cannot be measured now. Empty: it can.
    problem: str = ""
    #: Key of the target with which it was compared.
    compared_with: str = ""
    #: The update in progress.
    update: Update | None = None
    #: Summaries of the finished updates, the newest first.
    history: tuple[Update, ...] = ()


def write_record(directory: Path, record: Target | Record) -> None:
    """Writes a target or a record, durable on return. Raises OSError."""
    name = TARGET_FILE if isinstance(record, Target) else RECORD_FILE
    write_durably(directory / name, encode_record(record), private=True)


def read_record(directory: Path, kind: type[T]) -> T | None:
    """Reads a target or a record. None: there is none. Raises ValueError if it is damaged, and OSError."""
    file = directory / (TARGET_FILE if kind is Target else RECORD_FILE)
    try:
        return parse_record(file.read_bytes(), kind, file)
    except FileNotFoundError:
        return None


def encode_record(record: Target | Record) -> bytes:
    """Returns the content of the file of a target or a record."""
    return json.dumps(asdict(record), indent=1).encode()


def parse_record(content: bytes, kind: type[T], file: Path) -> T:
    """Reads the content of a file. Raises ValueError, which names `file`, if it is damaged."""
    table: Any = json.loads(content)
    if not isinstance(table, dict):
        raise ValueError(f"{file} holds no record")
    return from_table(kind, table, f"{file}: ")
