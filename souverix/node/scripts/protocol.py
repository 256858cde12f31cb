"""The messages between the agent and the process that supervises a script, one line of JSON in each direction.

After its request, the agent shuts down its sending direction to cancel the script, or closes the socket to kill it. A
connection that ends without a reply means that the script's outcome is unknown.

During a self-update the two processes run different versions, so both ignore unknown fields.
"""

import json
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Final

from souverix.node.scripts.declaration import Declaration
from souverix.settings.stored import from_stored_table

MAX_MESSAGE_BYTES: Final = 8 * 1024 * 1024
"""Size limit for a message. It holds three captured streams, even if JSON escapes every byte."""

CAPTURE_BYTES: Final = 128 * 1024
"""How much of the start, and of the end, of a stream is captured. Leaves a margin for masking secrets at the cut."""


class Operation(StrEnum):
    """What the agent asks the updater service to do."""

    LIST = "list"
    FIND = "find"
    RUN = "run"


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """All that the updater service accepts from the agent."""

    operation: Operation
    script: str = ""
    parameters: dict[str, str] = field(default_factory=dict)
    read_only: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclaredScript:
    """A script that the node can run."""

    name: str
    declaration: Declaration
    #: The version of the script's release. Empty if the script is in a directory of the node's owner.
    version: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Invocation:
    """A validated run of a script."""

    program: str
    environment: dict[str, str]
    timeout_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Capture:
    """The unmasked start and end of an output stream. Bytes are decoded as Latin-1, so that JSON can carry them."""

    head: str = ""
    #: The number of bytes between `head` and `tail`.
    gap_bytes: int = 0
    tail: str = ""

    def append(self, data: bytes) -> Capture:
        """Returns the capture of the stream after `data` was written to it."""
        text, free_bytes = data.decode("latin-1"), CAPTURE_BYTES - len(self.head)
        tail = self.tail + text[free_bytes:]
        gap_bytes = self.gap_bytes + max(0, len(tail) - CAPTURE_BYTES)
        return Capture(head=self.head + text[:free_bytes], gap_bytes=gap_bytes, tail=tail[-CAPTURE_BYTES:])


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """How a script ended, and what it wrote."""

    #: None if the script was ended by a signal, or was told to stop.
    exit_code: int | None = None
    signal: str = ""
    timed_out: bool = False
    duration_s: float = 0.0
    stdout: Capture = Capture()
    stderr: Capture = Capture()
    json: Capture = Capture()


@dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    """The answer to a `Request` or an `Invocation`."""

    #: Why no script was started. If set, the other fields are empty.
    rejection: str = ""
    #: All scripts for LIST, and the requested script for FIND.
    scripts: tuple[DeclaredScript, ...] = ()
    #: For LIST, why other scripts are ignored.
    problems: tuple[str, ...] = ()
    outcome: Outcome | None = None


def encode(message: Request | Invocation | Reply) -> bytes:
    """Encodes a message as one line."""
    return json.dumps(asdict(message)).encode() + b"\n"


def decode[T](kind: type[T], line: bytes) -> T:
    """Decodes a message. Raises ValueError if the line is incomplete or invalid."""
    try:
        table = json.loads(line)
    except RecursionError as error:
        raise ValueError("the message is nested too deeply") from error
    return from_stored_table(kind, table)
