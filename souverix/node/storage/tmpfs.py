"""Directories in memory, for the files with secrets of a node that has its keys in a TPM."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
from pathlib import Path


def root_for(directory: Path, setting: str) -> Path:
    """Returns the place on tmpfs for a process's directory on the disk. `setting` is `secrets_directory`."""
    return Path(setting or f"/run/{directory.absolute().name}-secrets")


def directory_in(root: Path, directory: Path) -> Path:
    """Returns the part of `root` that belongs to a directory on the disk. A host can have several agents."""
    return root / hashlib.sha256(bytes(directory.resolve())).hexdigest()[:16]


def is_on_tmpfs(path: Path) -> bool:
    """Whether a path is in memory, or would be if it were created. Raises OSError."""
    device = next(each for each in (path, *path.parents) if each.exists()).stat().st_dev
    number = f"{os.major(device)}:{os.minor(device)}".encode()
    return any(
        line.split()[2] == number and line.partition(b" - ")[2].startswith((b"tmpfs ", b"ramfs "))
        for line in Path("/proc/self/mountinfo").read_bytes().splitlines()
    )


def is_own(directory: Path) -> bool:
    """Whether a directory exists, is no link, and only this user can change it."""
    try:
        found = directory.lstat()
    except OSError:
        return False
    return found.st_uid == os.geteuid() and not found.st_mode & 0o022


def make_directory(directory: Path) -> None:
    """Makes a result of `directory_in`. Others can pass through it, but not list it.

    Raises OSError with the next step, also if it is not on tmpfs, or if others could replace what is in it.
    """
    try:
        for each in (directory.parent, directory):
            if not is_on_tmpfs(each):
                raise OSError(errno.EINVAL, "it is not on tmpfs")
            with contextlib.suppress(FileExistsError):
                each.mkdir()
                each.chmod(0o711)
            if not is_own(each):
                raise OSError(errno.EPERM, "other users can change it")
    except OSError as error:
        raise OSError(
            f"a node with keys in a TPM keeps secrets only in memory, and {directory.parent} cannot hold them "
            f"({error.strerror}): set secrets_directory to a directory of its own on tmpfs"
        ) from error
