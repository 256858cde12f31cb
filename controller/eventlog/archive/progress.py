"""What is left to remove from an archive, in a file beside its segments. Without the file, work is only repeated."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from souverix.trust.durable_files import write_durably


@dataclass(frozen=True, slots=True)
class Progress:
    """How far the segments of one log were shortened."""

    #: Up to this offset, segments were shortened when all their events were old.
    finished_to: int = 0
    #: The domains whose old events have stayed in shortened segments, because of a hold.
    held: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, directory: Path, nonce: bytes) -> Progress:
        """Return the progress of a log. Raises OSError."""
        try:
            return cls(**json.loads(_file(directory, nonce).read_bytes()))
        except (FileNotFoundError, ValueError, TypeError):
            return cls()

    def write(self, directory: Path, nonce: bytes) -> None:
        """Store the progress of a log durably. Raises OSError."""
        write_durably(_file(directory, nonce), json.dumps(asdict(self)).encode())


def _file(directory: Path, nonce: bytes) -> Path:
    return directory / f"{nonce.hex()}.progress"
