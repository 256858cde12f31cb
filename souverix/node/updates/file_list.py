"""Compares the files of a release with the list that its updater made (docs/reference/updaters.md).

An inspection reads only the files whose inode has changed. The kernel sets an inode's change time at each write, and
no program can set it back. A failing disk changes no inode, so all files are read at the start and once a day.
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
import stat
from collections.abc import Callable
from typing import Final, NamedTuple

READ_ALL_INTERVAL_S: Final = 86_400.0
"""Time after which the files are read although their inodes are unchanged."""

_DAMAGE_ERRORS: Final = (errno.EIO, errno.EACCES, errno.ELOOP, errno.EBADMSG, errno.EUCLEAN)
"""Errors that are about the file. Others, such as a lack of memory, say nothing about it."""

_ENTRY: Final = re.compile(rb"(\\?)([0-9a-f]{64}|executable|link) [ *](.+)")

#: How sha256sum writes these characters of a name, in a line that begins with a backslash.
_ESCAPES: Final = {b"\\\\": b"\\", b"\\n": b"\n", b"\\r": b"\r"}


class FileList(NamedTuple):
    """The path of a list, and the directory to which its names are relative."""

    path: str
    root: str


class FileChecker:
    """Checks the files of one component. It keeps one number for each entry of the list."""

    def __init__(self, monotonic_s: Callable[[], float]) -> None:
        self._monotonic_s = monotonic_s
        self._read_all_s = monotonic_s()
        #: Fingerprints of the files that were read and are intact, and of the last one that is not.
        self._intact: set[int] = set()
        self._changed: int | None = None

    def damage(self, files: FileList) -> str:
        """Returns what is wrong with the first damaged file; empty if none is. Raises ValueError if it cannot tell."""
        if self._monotonic_s() - self._read_all_s >= READ_ALL_INTERVAL_S:
            self._read_all_s, self._intact, self._changed = self._monotonic_s(), set(), None
        intact: set[int] = set()
        try:
            with open(files.path, "rb") as lines:
                entries = (line.removesuffix(b"\n") for line in lines if not line.startswith(b"#"))
                root = os.fsencode(files.root)
                return next(filter(None, (self._check(root, each, intact) for each in entries)), "")
        except OSError as error:
            raise ValueError(f"the files cannot be checked: {error}") from error
        finally:
            self._intact = intact

    def _check(self, root: bytes, entry: bytes, intact: set[int]) -> str:
        """Returns what is wrong with the file of an entry. Raises OSError."""
        match = _ENTRY.fullmatch(entry)
        if match is None:
            return "the list of its files is damaged"
        is_escaped, kind, name = match.groups()
        if is_escaped:
            name = re.sub(rb"\\.", lambda found: _ESCAPES.get(found[0], found[0]), name)
        name, _, link_target = name.partition(b"//")
        try:
            problem = self._problem(b"%s/%s" % (root, name), kind, link_target, intact)
        except (FileNotFoundError, NotADirectoryError):
            problem = "is missing"
        except OSError as error:
            if error.errno not in _DAMAGE_ERRORS:
                raise
            problem = f"cannot be read: {error.strerror}"
        return problem and f"{name.removeprefix(b'./').decode(errors='replace')} {problem}"

    def _problem(self, path: bytes, kind: bytes, link_target: bytes, intact: set[int]) -> str:
        inode = os.lstat(path)
        if kind == b"link":
            is_same = stat.S_ISLNK(inode.st_mode) and os.readlink(path) == link_target
            return "" if is_same else "is not the link that it was"
        if not stat.S_ISREG(inode.st_mode):
            return "is not a file"
        if kind == b"executable":
            return "" if inode.st_mode & 0o111 else "is not executable"
        fingerprint = hash((kind, inode.st_dev, inode.st_ino, inode.st_size, inode.st_ctime_ns))
        if fingerprint == self._changed or (
            fingerprint not in self._intact and _sha256_of(path) != kind
        ):
            self._changed = fingerprint
            return "was changed"
        intact.add(fingerprint)
        return ""


def _sha256_of(path: bytes) -> bytes:
    # The file may have been replaced by a pipe meanwhile.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest().encode()
