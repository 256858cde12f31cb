"""Packs the files of a recorded federation into a release's full archive, and unpacks them.

The archives contain private keys, which belong only to the recorded federation.
"""

import json
import os
import tarfile
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from tests.fleet.released_data.archives import ARCHIVE_DIR, ARCHIVE_SUFFIX

#: The releases that have a full archive.
RELEASES = ["0.1.0"]

#: The directory for the recorder's own files. Everything outside it belongs to a host or a user.
NOTES = "notes"
MANIFEST_FILE, SCHEMA_FILE, ANSWERS_FILE = (
    f"{NOTES}/{name}" for name in ("manifest.json", "schema.binpb", "answers.json")
)


class Entry(NamedTuple):
    """A file or directory. `content` omits trailing zeros, of which each of etcd's WAL files has 64 MB."""

    mode: int
    #: Some files store a value in their modification time.
    modified_s: float
    size_bytes: int
    content: bytes | None


def get_archive_path(release: str) -> Path:
    return ARCHIVE_DIR / f"{release}-full{ARCHIVE_SUFFIX}"


def pack(directory: Path, archive: Path) -> None:
    """Creates an archive of a directory. Raises `FileExistsError` rather than replace one."""

    def remove_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(archive, "x:xz", preset=9) as tar:
        for path in sorted(directory.iterdir()):
            tar.add(path, path.name, filter=remove_owner)


@cache
def read_entries(archive: Path) -> dict[str, Entry]:
    """Returns the entries of an archive by path, each directory before its content."""
    entries = {}
    with tarfile.open(archive) as tar:
        for member in tar:
            file = tar.extractfile(member)
            content = None if file is None else file.read()
            entries[member.name] = Entry(member.mode, member.mtime, member.size, content and content.rstrip(b"\0"))
    return entries


def read_file(archive: Path, path: str) -> bytes:
    entry = read_entries(archive)[path]
    assert entry.content is not None, f"{path} is a directory"
    return entry.content.ljust(entry.size_bytes, b"\0")


def read_json(archive: Path, path: str) -> Any:
    return json.loads(read_file(archive, path))


def unpack(archive: Path, directory: Path) -> None:
    """Unpacks an archive. Changes nothing but the federation's directory in settings files."""
    recorded_directory = read_json(archive, MANIFEST_FILE)["directory"].encode()
    directory.mkdir(mode=0o700, exist_ok=True)
    for name, (mode, modified_s, size_bytes, content) in read_entries(archive).items():
        path = directory / name
        if content is None:
            path.mkdir()
        elif path.suffix == ".toml":
            path.write_bytes(content.replace(recorded_directory, bytes(directory)))
        else:
            with path.open("wb") as file:
                file.write(content)
                file.truncate(size_bytes)
        path.chmod(mode)
        os.utime(path, (modified_s, modified_s))
