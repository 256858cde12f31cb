"""The format version of a controller's data directory, and of an agent's or relay's state directory.

The version is in a plain file, so that it can be checked before anything else is opened. Even opening a database can
change it, and a directory that is refused must stay as it is.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from souverix.trust.durable_files import write_durably

FORMAT_FILE = "format"


class UnsupportedFormat(Exception):
    """This build cannot use a directory. The message says what to do."""


@dataclass(frozen=True, slots=True)
class DirectoryFormat:
    """The format of one kind of directory."""

    #: Changes only when a build can no longer use the directories of its predecessor, or the other way round.
    version: int
    #: Entries that are only created after `mark`. Without a format file, they are from before formats had versions.
    data_files: tuple[str, ...]
    #: What to do after moving a refused directory away: the end of a sentence.
    start_over: str

    def check(self, directory: Path) -> None:
        """Accepts a directory that has this format, holds no data yet, or does not exist. Writes nothing.

        Raises `UnsupportedFormat` for any other, and `OSError`.
        """
        # In this order, because another process may mark the directory and create its data meanwhile.
        has_data = any((directory / name).exists() for name in self.data_files)
        try:
            found = _read_version(directory / FORMAT_FILE)
        except (FileNotFoundError, NotADirectoryError):
            if not has_data:
                return
            problem = "was written by a pre-release build whose data this build cannot read"
        else:
            if found == self.version:
                return
            name = "an unknown format" if found is None else f"format {found}"
            problem = f"has {name}, but this build reads format {self.version}"
        raise UnsupportedFormat(
            f"{directory} {problem}; nothing was changed. Run the build that wrote it, or move the directory away and "
            f"{self.start_over}"
        )

    def mark(self, directory: Path) -> None:
        """Records the format in an existing directory that has passed `check`. Raises `OSError`."""
        if not (directory / FORMAT_FILE).exists():
            write_durably(directory / FORMAT_FILE, f"{self.version}\n".encode(), private=True)


def _read_version(file: Path) -> int | None:
    """Follows no link and waits for no pipe, because root also reads the directories of less trusted users."""
    descriptor = os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        content = os.read(descriptor, 16).strip()
    finally:
        os.close(descriptor)
    return int(content) if content.isdigit() else None
