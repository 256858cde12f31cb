"""Tracks pruning progress in a file in the archive directory. Losing the file only causes work to be repeated."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from souverix.trust.durable_files import write_durably


@dataclass(frozen=True, slots=True)
class PruningProgress:
    """The progress of pruning one log's segments."""

    #: Segments before this offset were pruned after all their events had expired.
    finished_to: int = 0
    #: Domains whose expired events were left in pruned segments because of a retention hold.
    held: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, directory: Path, nonce: bytes) -> PruningProgress:
        """Read the progress of the log identified by `nonce`, defaulting to no progress. Raises OSError."""
        try:
            return cls(**json.loads(_progress_path(directory, nonce).read_bytes()))
        except (FileNotFoundError, ValueError, TypeError):
            return cls()

    def write(self, directory: Path, nonce: bytes) -> None:
        """Durably store the progress of the log identified by `nonce`. Raises OSError."""
        write_durably(_progress_path(directory, nonce), json.dumps(asdict(self)).encode())


def _progress_path(directory: Path, nonce: bytes) -> Path:
    return directory / f"{nonce.hex()}.progress"
