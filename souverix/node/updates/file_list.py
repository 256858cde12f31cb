"""Checks a release's installed files against the file list written by its updater (docs/reference/updaters.md).

An inspection hashes only files whose inode has changed. This is safe because the kernel updates the ctime on every
write, and processes cannot set it. Disk corruption does not change the ctime, so all files are also hashed at startup
and once a day.
"""

import errno
import hashlib
import os
import re
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

READ_ALL_INTERVAL_S: Final = 86_400.0
"""Interval at which all files are hashed, even if their inodes are unchanged."""

_CORRUPTION_ERRNOS: Final = (errno.EIO, errno.EACCES, errno.ELOOP, errno.EBADMSG, errno.EUCLEAN)
"""Errors that indicate a problem with the file itself, unlike errors such as ENOMEM."""

_ENTRY: Final = re.compile(rb"(\\?)([0-9a-f]{64}|executable|link) [ *](.+)")

#: The file name escapes that sha256sum uses in lines that start with a backslash.
_ESCAPES: Final = {b"\\\\": b"\\", b"\\n": b"\n", b"\\r": b"\r"}


class FileList(NamedTuple):
    """The path of a file list, and the directory that its entries are relative to."""

    path: str
    root: str


class FileChecker:
    """Checks the integrity of one component's files. Caches one integer per list entry."""

    def __init__(self, monotonic_s: Callable[[], float]) -> None:
        self._monotonic_s = monotonic_s
        self._read_all_s = monotonic_s()
        #: Inode fingerprints of the files known to be intact, and of the last file found modified.
        self._intact_fingerprints: set[int] = set()
        self._changed: int | None = None

    def find_corruption(self, files: FileList) -> str:
        """Describes the first corrupt file, or returns an empty string. Raises ValueError if the check itself fails."""
        if self._monotonic_s() - self._read_all_s >= READ_ALL_INTERVAL_S:
            self._read_all_s, self._intact_fingerprints, self._changed = self._monotonic_s(), set(), None
        intact_fingerprints: set[int] = set()
        try:
            with open(files.path, "rb") as lines:
                entries = (line.removesuffix(b"\n") for line in lines if not line.startswith(b"#"))
                root = os.fsencode(files.root)
                return next(
                    filter(None, (self._check_entry(root, entry, intact_fingerprints) for entry in entries)), ""
                )
        except OSError as error:
            raise ValueError(f"failed to check the installed files: {error}") from error
        finally:
            self._intact_fingerprints = intact_fingerprints

    def _check_entry(self, root: bytes, entry: bytes, intact_fingerprints: set[int]) -> str:
        """Describes the problem with one entry's file, or returns an empty string. Raises OSError."""
        match = _ENTRY.fullmatch(entry)
        if match is None:
            return "the list of installed files is corrupt"
        is_escaped, kind, name = match.groups()
        if is_escaped:
            name = re.sub(rb"\\.", lambda escape: _ESCAPES.get(escape[0], escape[0]), name)
        name, _, link_target = name.partition(b"//")
        try:
            problem = self._check_file(b"%s/%s" % (root, name), kind, link_target, intact_fingerprints)
        except FileNotFoundError, NotADirectoryError:
            problem = "is missing"
        except OSError as error:
            if error.errno not in _CORRUPTION_ERRNOS:
                raise
            problem = f"cannot be read: {error.strerror}"
        return problem and f"{name.removeprefix(b'./').decode(errors='replace')} {problem}"

    def _check_file(self, path: bytes, kind: bytes, link_target: bytes, intact_fingerprints: set[int]) -> str:
        file_stat = os.lstat(path)
        if kind == b"link":
            is_same = stat.S_ISLNK(file_stat.st_mode) and os.readlink(path) == link_target
            return "" if is_same else "is not the expected symlink"
        if not stat.S_ISREG(file_stat.st_mode):
            return "is not a regular file"
        if kind == b"executable":
            return "" if file_stat.st_mode & 0o111 else "is not executable"
        fingerprint = hash((kind, file_stat.st_dev, file_stat.st_ino, file_stat.st_size, file_stat.st_ctime_ns))
        if fingerprint == self._changed or (fingerprint not in self._intact_fingerprints and _hash_file(path) != kind):
            self._changed = fingerprint
            return "was changed"
        intact_fingerprints.add(fingerprint)
        return ""


def read_digests(files: FileList, directory: Path) -> dict[str, str]:
    """Returns the listed SHA-256 of each regular file directly in `directory`, by name. Raises ValueError.

    Names that the list has to escape are omitted.
    """
    digests = {}
    try:
        with open(files.path, "rb") as lines:
            for match in filter(None, (_ENTRY.match(line) for line in lines if os.fsencode(directory.name) in line)):
                is_escaped, kind, name = match.groups()
                path = Path(f"{files.root}/{os.fsdecode(name)}")
                if path.parent == directory and not is_escaped and kind not in (b"executable", b"link"):
                    digests[path.name] = kind.decode()
    except OSError as error:
        raise ValueError(f"failed to read the list of installed files: {error}") from error
    return digests


def _hash_file(path: bytes) -> bytes:
    # Do not block if the file has just been replaced by a named pipe.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest().encode()
