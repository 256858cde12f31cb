"""Reads and writes files in the agent's state directory without leaving it.

The updating process has more rights than the agent, and the agent can change this directory at any moment. So no link
is followed, only regular files are read, and no file is written in place. This module must not import gRPC, protobuf
or asyncio.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from souverix.trust.durable_files import write_durably

MAX_FILE_BYTES = 16 * 1024 * 1024
"""Largest file that is read into memory. A record holds a few configurations of 256 KiB, escaped as JSON."""


class AgentFiles:
    """A directory at `names` below `state_dir`. Every method raises OSError, also for a link or a special file.

    `state_dir` itself may be a link, because the node's owner names it.
    """

    def __init__(self, state_dir: Path, *names: str) -> None:
        self.state_dir = state_dir
        self._names = tuple(map(_checked, names))
        self.path = state_dir.joinpath(*names)

    def below(self, name: str) -> AgentFiles:
        """Returns a subdirectory."""
        return AgentFiles(self.state_dir, *self._names, name)

    def create(self) -> None:
        """Creates the directory and those above it, private, unless they exist."""
        self.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self._entered(create=True):
            pass

    def exists(self) -> bool:
        """Returns whether the directory exists."""
        with contextlib.suppress(FileNotFoundError), self._entered():
            return True
        return False

    def open(self, name: str, *, create: bool = False) -> BinaryIO:
        """Opens a regular file for reading. `create` makes an empty one if there is none.

        Raises `OSError`, also for a special file or one with several links.
        """
        # Without O_NONBLOCK, opening a named pipe would wait for ever.
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | (os.O_CREAT if create else 0)
        with self._entered() as directory:
            descriptor = os.open(_checked(name), flags, 0o600, dir_fd=directory)
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode) or found.st_nlink > 1:
            os.close(descriptor)
            problem = "It is a hard link or a special file"
            raise OSError(errno.EINVAL, problem, str(self.path / name))
        return os.fdopen(descriptor, "rb")

    def read(self, name: str) -> bytes:
        """Returns the content of a regular file of at most `MAX_FILE_BYTES`. Raises `OSError`."""
        with self.open(name) as file:
            if os.fstat(file.fileno()).st_size > MAX_FILE_BYTES:
                raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), str(self.path / name))
            return file.read(MAX_FILE_BYTES)

    def write(self, name: str, data: bytes) -> None:
        """Replaces a file by a private one, durable on return. A link is replaced, not followed."""
        with self._entered() as directory:
            write_durably(Path(f"/proc/self/fd/{directory}", _checked(name)), data, private=True)

    def rename(self, name: str, new_name: str) -> None:
        """Gives a file another name in this directory."""
        with self._entered() as at:
            os.rename(_checked(name), _checked(new_name), src_dir_fd=at, dst_dir_fd=at)

    def remove(self, name: str) -> None:
        """Deletes a file, if there is one. Of a link, only the link is deleted."""
        with contextlib.suppress(FileNotFoundError), self._entered() as directory:
            os.unlink(_checked(name), dir_fd=directory)

    def version_of(self, name: str) -> tuple[int, int] | None:
        """Returns a value that changes when the file is replaced, or None if there is no such file."""
        with contextlib.suppress(FileNotFoundError), self._entered() as directory:
            found = os.stat(_checked(name), dir_fd=directory, follow_symlinks=False)
            return found.st_ino, found.st_mtime_ns
        return None

    def copy_to(self, copy: Path) -> None:
        """Copies the directory to a new one, with owners and modes, but without set-user-id and set-group-id bits.

        Leaves out hard links, special files, and links that may lead outside.
        """
        copy.mkdir(mode=0o700, parents=True)
        with self._entered() as at:
            for name in os.listdir(at):
                found, new = os.stat(name, dir_fd=at, follow_symlinks=False), copy / name
                if stat.S_ISDIR(found.st_mode):
                    self.below(name).copy_to(new)
                elif stat.S_ISREG(found.st_mode) and found.st_nlink == 1:
                    with self.open(name) as file, new.open("xb") as written:
                        shutil.copyfileobj(file, written)
                else:
                    if stat.S_ISLNK(found.st_mode):
                        to = Path(os.readlink(name, dir_fd=at))
                        if not to.is_absolute() and ".." not in to.parts:
                            new.symlink_to(to)
                    continue
                with contextlib.suppress(PermissionError):  # The service need not be root.
                    os.chown(new, found.st_uid, found.st_gid)
                new.chmod(found.st_mode & 0o777)

    @contextlib.contextmanager
    def _entered(self, *, create: bool = False) -> Iterator[int]:
        """Yields a descriptor of the directory. Unlike a path, it cannot be made to lead elsewhere."""
        flags = os.O_RDONLY | os.O_DIRECTORY
        directory = os.open(self.state_dir, flags)
        try:
            for name in self._names:
                if create:
                    with contextlib.suppress(FileExistsError):
                        os.mkdir(name, 0o700, dir_fd=directory)
                above, directory = directory, os.open(name, flags | os.O_NOFOLLOW, dir_fd=directory)
                os.close(above)
            yield directory
        except OSError as error:
            if error.errno in (errno.ELOOP, errno.ENOTDIR):
                problem = "Links are not followed in the agent's state directory"
                raise OSError(error.errno, problem, str(self.path)) from error
            raise
        finally:
            os.close(directory)


def _checked(name: str) -> str:
    if name in ("", ".", "..") or "/" in name or "\0" in name:
        raise OSError(errno.EINVAL, "It is a path, not the name of a file", name)
    return name
