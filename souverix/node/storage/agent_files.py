"""File access that cannot escape the agent's state directory.

The updater service is more privileged than the agent, which can modify this directory at any time. This module
therefore never follows symlinks, reads only regular files, and never writes a file in place. It must not import gRPC,
protobuf or asyncio.
"""

import contextlib
import errno
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from souverix.files import write_durably

MAX_FILE_BYTES = 16 * 1024 * 1024
"""Maximum size of a file read into memory. A record contains a few JSON-escaped configurations of up to 256 KiB."""


class AgentFiles:
    """The subdirectory `names` of `state_dir`. Methods raise OSError on I/O errors, links and special files.

    `state_dir` itself may be a symlink, because the node's owner configures it.
    """

    def __init__(self, state_dir: Path, *names: str) -> None:
        self.state_dir = state_dir
        self._names = tuple(map(_validate_name, names))
        self.path = state_dir.joinpath(*names)

    def subdirectory(self, name: str) -> AgentFiles:
        """Returns a subdirectory."""
        return AgentFiles(self.state_dir, *self._names, name)

    def create(self) -> None:
        """Creates the directory and any missing parents, with owner-only permissions."""
        self.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self._open_directory(create=True):
            pass

    def exists(self) -> bool:
        """Returns whether the directory exists."""
        with contextlib.suppress(FileNotFoundError), self._open_directory():
            return True
        return False

    def open(self, name: str, *, create: bool = False) -> BinaryIO:
        """Opens a regular file for reading. If `create` is set, a missing file is created empty.

        Raises `OSError` on failure, including for special files and files with multiple hard links.
        """
        # Without O_NONBLOCK, opening a named pipe would block forever.
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | (os.O_CREAT if create else 0)
        with self._open_directory() as directory:
            descriptor = os.open(_validate_name(name), flags, 0o600, dir_fd=directory)
        file_stat = os.fstat(descriptor)
        if not stat.S_ISREG(file_stat.st_mode) or file_stat.st_nlink > 1:
            os.close(descriptor)
            problem = "File is a hard link or a special file"
            raise OSError(errno.EINVAL, problem, str(self.path / name))
        return os.fdopen(descriptor, "rb")

    def read(self, name: str) -> bytes:
        """Returns the content of a regular file of at most `MAX_FILE_BYTES`. Raises `OSError`."""
        with self.open(name) as file:
            if os.fstat(file.fileno()).st_size > MAX_FILE_BYTES:
                raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), str(self.path / name))
            return file.read(MAX_FILE_BYTES)

    def write(self, name: str, data: bytes) -> None:
        """Durably replaces a file, with owner-only permissions. A symlink is replaced, not followed."""
        with self._open_directory() as directory:
            write_durably(Path(f"/proc/self/fd/{directory}", _validate_name(name)), data, private=True)

    def touch(self, name: str) -> None:
        """Updates a file's modification time, and creates the file if necessary."""
        with self.open(name, create=True) as file:
            os.utime(file.fileno())

    def rename(self, name: str, new_name: str) -> None:
        """Renames a file within this directory."""
        with self._open_directory() as directory:
            os.rename(_validate_name(name), _validate_name(new_name), src_dir_fd=directory, dst_dir_fd=directory)

    def remove(self, name: str) -> None:
        """Deletes a file if it exists. A symlink is deleted, not followed."""
        with contextlib.suppress(FileNotFoundError), self._open_directory() as directory:
            os.unlink(_validate_name(name), dir_fd=directory)

    def file_version(self, name: str) -> tuple[int, int] | None:
        """Returns a value that changes when the file is replaced, or None if there is no such file."""
        with contextlib.suppress(FileNotFoundError), self._open_directory() as directory:
            file_stat = os.stat(_validate_name(name), dir_fd=directory, follow_symlinks=False)
            return file_stat.st_ino, file_stat.st_mtime_ns
        return None

    def copy_to(self, destination: Path) -> None:
        """Copies the directory tree, preserving owners and modes except for the setuid and setgid bits.

        Skips hard links, special files, and symlinks that could point outside the tree.
        """
        destination.mkdir(mode=0o700, parents=True)
        with self._open_directory() as directory:
            for name in os.listdir(directory):
                file_stat, target = os.stat(name, dir_fd=directory, follow_symlinks=False), destination / name
                if stat.S_ISDIR(file_stat.st_mode):
                    self.subdirectory(name).copy_to(target)
                elif stat.S_ISREG(file_stat.st_mode) and file_stat.st_nlink == 1:
                    with self.open(name) as file, target.open("xb") as output:
                        shutil.copyfileobj(file, output)
                else:
                    if stat.S_ISLNK(file_stat.st_mode):
                        link_target = Path(os.readlink(name, dir_fd=directory))
                        if not link_target.is_absolute() and ".." not in link_target.parts:
                            target.symlink_to(link_target)
                    continue
                with contextlib.suppress(PermissionError):  # The service may not run as root.
                    os.chown(target, file_stat.st_uid, file_stat.st_gid)
                target.chmod(file_stat.st_mode & 0o777)

    @contextlib.contextmanager
    def _open_directory(self, *, create: bool = False) -> Iterator[int]:
        """Yields a descriptor for the directory. Unlike a path, a descriptor cannot be redirected by a symlink."""
        flags = os.O_RDONLY | os.O_DIRECTORY
        directory = os.open(self.state_dir, flags)
        try:
            for name in self._names:
                if create:
                    with contextlib.suppress(FileExistsError):
                        os.mkdir(name, 0o700, dir_fd=directory)
                parent, directory = directory, os.open(name, flags | os.O_NOFOLLOW, dir_fd=directory)
                os.close(parent)
            yield directory
        except OSError as error:
            if error.errno in (errno.ELOOP, errno.ENOTDIR):
                problem = "Symlinks are not allowed in the agent's state directory"
                raise OSError(error.errno, problem, str(self.path)) from error
            raise
        finally:
            os.close(directory)


def _validate_name(name: str) -> str:
    if name in ("", ".", "..") or "/" in name or "\0" in name:
        raise OSError(errno.EINVAL, "Expected a file name, not a path", name)
    return name
