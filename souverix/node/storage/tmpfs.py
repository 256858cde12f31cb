"""The tmpfs directories that store plaintext secrets on nodes with TPM keys."""

import contextlib
import errno
import hashlib
import os
from pathlib import Path


def resolve_tmpfs_root(directory: Path, configured_root: str) -> Path:
    """Returns the tmpfs directory for secrets: `configured_root` if set, otherwise a default named after
    `directory`.
    """
    return Path(configured_root or f"/run/{directory.absolute().name}-secrets")


def tmpfs_subdirectory(root: Path, directory: Path) -> Path:
    """Returns the subdirectory of `root` for an on-disk directory, so that several agents can share a root."""
    return root / hashlib.sha256(bytes(directory.resolve())).hexdigest()[:16]


def is_on_tmpfs(path: Path) -> bool:
    """Returns whether a path, or its nearest existing parent, is on tmpfs or ramfs. Raises OSError."""
    device = next(ancestor for ancestor in (path, *path.parents) if ancestor.exists()).stat().st_dev
    major_minor = f"{os.major(device)}:{os.minor(device)}".encode()
    return any(
        line.split()[2] == major_minor and line.partition(b" - ")[2].startswith((b"tmpfs ", b"ramfs "))
        for line in Path("/proc/self/mountinfo").read_bytes().splitlines()
    )


def is_owned_exclusively(directory: Path) -> bool:
    """Returns whether a directory exists, is not a symlink, and is owned by and writable only by the current user."""
    try:
        dir_stat = directory.lstat()
    except OSError:
        return False
    return dir_stat.st_uid == os.geteuid() and not dir_stat.st_mode & 0o022


def create_directory(directory: Path) -> None:
    """Creates a directory returned by `tmpfs_subdirectory`, with mode 0711.

    Raises OSError with a suggested fix if creation fails, the directory is not on tmpfs, or other users can write to
    it.
    """
    try:
        for path in (directory.parent, directory):
            if not is_on_tmpfs(path):
                raise OSError(errno.EINVAL, "not on tmpfs")
            with contextlib.suppress(FileExistsError):
                path.mkdir()
                path.chmod(0o711)
            if not is_owned_exclusively(path):
                raise OSError(errno.EPERM, "writable by other users")
    except OSError as error:
        raise OSError(
            f"cannot store secrets in {directory.parent} ({error.strerror}); a node with TPM keys "
            "keeps secrets only in memory; set secrets_directory to a dedicated tmpfs directory"
        ) from error
