"""Format versions of controller data directories and of agent and relay state directories.

The version is stored in a plain file so that it can be checked before anything else is opened. Even opening a database
can modify it, and a rejected directory must remain unchanged.
"""

import os
from dataclasses import dataclass
from pathlib import Path

from souverix.files import write_durably

FORMAT_FILE = "format"


class UnsupportedFormat(Exception):
    """The directory has a format that this build does not support."""


@dataclass(frozen=True, slots=True)
class DirectoryFormat:
    """The format of one kind of directory."""

    #: Incremented only for changes that break backward or forward compatibility.
    version: int
    #: Files that are created only after `mark`. If one exists without a format file, the directory is unversioned.
    data_files: tuple[str, ...]
    #: How to start over. Completes the sentence "move the directory away and ...".
    start_over: str
    #: Earlier versions that this build can read, and that the directory's owner migrates.
    earlier_versions: tuple[int, ...] = ()

    def check(self, directory: Path) -> int:
        """Returns a directory's version, which is the current one if it has no data yet. Does not modify it.

        Raises `UnsupportedFormat` if this build cannot read the directory, or `OSError`.
        """
        # Look for data before reading the version, because another process may be initializing the directory.
        has_data = any((directory / name).exists() for name in self.data_files)
        try:
            version = _read_version(directory / FORMAT_FILE)
        except FileNotFoundError, NotADirectoryError:
            if not has_data:
                return self.version
            problem = f"contains data, but no file named {FORMAT_FILE!r}, so its format is unknown"
        else:
            if version is not None and version in (self.version, *self.earlier_versions):
                return version
            name = "an unknown format" if version is None else f"format {version}"
            problem = f"has {name}, but this build reads format {self.version}"
        raise UnsupportedFormat(
            f"{directory} {problem}; nothing was changed. Run the build that wrote it, or move the directory away and "
            f"{self.start_over}"
        )

    def mark(self, directory: Path) -> None:
        """Records the format in an existing directory that has passed `check`. Raises `OSError`."""
        if not (directory / FORMAT_FILE).exists():
            self.write_version(directory)

    def write_version(self, directory: Path) -> None:
        """Atomically sets a directory's version to the current one. Raises `OSError`."""
        write_durably(directory / FORMAT_FILE, f"{self.version}\n".encode(), private=True)


def _read_version(file: Path) -> int | None:
    """Reads the version without following symlinks or blocking on a FIFO, because root reads other users' files."""
    descriptor = os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        content = os.read(descriptor, 16).strip()
    finally:
        os.close(descriptor)
    return int(content) if content.isdigit() else None
