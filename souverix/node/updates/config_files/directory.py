"""File access that cannot escape a directory, even if the component's user modifies the directory concurrently."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from souverix.node.host.secure_erase import overwrite_if_unlinked
from souverix.templates.rendering import MAX_OUTPUT_BYTES

MAX_COPIED_ENTRIES = 2_000
MAX_COPIED_BYTES = 32 * 2**20
"""Limits for the copy made for validation. A larger directory contains data rather than configuration."""


@dataclass(frozen=True, slots=True, kw_only=True)
class File:
    """A regular file."""

    #: Decoded as Latin-1, one character per byte, so that any content can be stored in JSON.
    content: str
    mode: int
    uid: int
    gid: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SecretFile(File):
    """A regular file that is stored on tmpfs and reached through a symlink."""


class Directory:
    """A directory that is accessed without following symlinks. Methods raise OSError with the file's path."""

    def __init__(self, path: Path, on_tmpfs: Path | None = None) -> None:
        """`on_tmpfs` is where each `SecretFile` is stored. If it is None, secret files are written as regular files."""
        self.path, self.on_tmpfs = path, on_tmpfs

    def read(self, path: str) -> File | None:
        """Reads a file, or returns None if it does not exist. Raises OSError."""
        with contextlib.suppress(FileNotFoundError), self._open_parent(path) as (parent_fd, name):
            if self.on_tmpfs and _read_link(parent_fd, name) == str(self.on_tmpfs / path):
                tmpfs_file = Directory(self.on_tmpfs).read(path)
                if tmpfs_file is not None:
                    return SecretFile(**asdict(tmpfs_file))
            # Without O_NONBLOCK, opening a named pipe would block forever.
            flags = os.O_NOFOLLOW | os.O_NONBLOCK
            with open(
                name,
                "rb",
                opener=lambda file_name, open_flags: os.open(file_name, open_flags | flags, dir_fd=parent_fd),
            ) as file:
                file_stat = os.fstat(file.fileno())
                if not stat.S_ISREG(file_stat.st_mode):
                    raise OSError(errno.EINVAL, "Not a regular file")
                if file_stat.st_size > MAX_OUTPUT_BYTES:
                    raise OSError(errno.EFBIG, f"File is larger than {MAX_OUTPUT_BYTES} bytes")
                content = file.read(MAX_OUTPUT_BYTES).decode("latin-1")
            mode = stat.S_IMODE(file_stat.st_mode)
            return File(content=content, mode=mode, uid=file_stat.st_uid, gid=file_stat.st_gid)
        return None

    def find_changed(self, files: Mapping[str, File | None]) -> dict[str, File | None]:
        """Returns the entries of `files` that differ on disk or are unreadable. A None entry expects no file."""
        changed_files = dict(files)
        for path, file in files.items():
            with contextlib.suppress(OSError):
                if self.read(path) == file:
                    del changed_files[path]
        return changed_files

    def write(self, files: Mapping[str, File | None]) -> None:
        """Durably replaces files, and deletes entries that are None. If the disk is full, no file is changed."""
        changed_files = self.find_changed(files)
        self._remove_temporaries(files)
        try:
            for path, file in changed_files.items():
                if file is not None:
                    self._write_temporary(path, file)
            secret_files = {
                file_path: entry for file_path, entry in changed_files.items() if isinstance(entry, SecretFile)
            }
            if self.on_tmpfs:
                Directory(self.on_tmpfs).write({path: secret_files.get(path) for path in changed_files})
            for path, file in changed_files.items():
                with self._open_parent(path) as (parent_fd, name), contextlib.ExitStack() as stack:
                    if path in secret_files:
                        stack.enter_context(overwrite_if_unlinked(Path(f"/proc/self/fd/{parent_fd}", name)))
                    if file is None:
                        os.unlink(name, dir_fd=parent_fd)
                    else:
                        os.rename(_temporary_name(name), name, src_dir_fd=parent_fd, dst_dir_fd=parent_fd)
                    os.fsync(parent_fd)
        finally:
            self._remove_temporaries(changed_files)

    def copy_to(self, destination: Path) -> None:
        """Copies subdirectories, symlinks and readable files, redirecting internal links to the copy. Raises
        OSError.
        """
        destination.mkdir()
        size_bytes = 0
        for count, entry in enumerate(self.path.rglob("*")):
            if count >= MAX_COPIED_ENTRIES or size_bytes > MAX_COPIED_BYTES:
                problem = "Directory is too large to copy for validation"
                raise OSError(errno.EFBIG, problem, str(self.path))
            path = str(entry.relative_to(self.path))
            with Directory(destination)._open_parent(path, create=True) as (parent_fd, name):
                if entry.is_symlink():
                    link_target = Path(os.path.normpath(entry.parent / entry.readlink()))
                    link_target = (
                        destination / link_target.relative_to(self.path)
                        if link_target.is_relative_to(self.path)
                        else link_target
                    )
                    os.symlink(link_target, name, dir_fd=parent_fd)
                elif entry.is_dir():
                    os.mkdir(name, dir_fd=parent_fd)
                elif file := self.try_read(path):
                    size_bytes += len(file.content)
                    file_copy = replace(file, mode=file.mode & 0o777, uid=-1, gid=-1)
                    _create_file(parent_fd, name, file_copy, is_durable=False)

    def try_read(self, path: str) -> File | None:
        """Reads a file, or returns None if it is missing or unreadable."""
        with contextlib.suppress(OSError):
            return self.read(path)
        return None

    def _write_temporary(self, path: str, file: File) -> None:
        with self._open_parent(path, create=True) as (parent_fd, name):
            if self.on_tmpfs and isinstance(file, SecretFile):
                os.symlink(self.on_tmpfs / path, _temporary_name(name), dir_fd=parent_fd)
            else:
                _create_file(parent_fd, _temporary_name(name), file, is_durable=True)

    def _remove_temporaries(self, files: Mapping[str, object]) -> None:
        for path in files:
            with contextlib.suppress(OSError), self._open_parent(path) as (parent_fd, name):
                os.unlink(_temporary_name(name), dir_fd=parent_fd)

    @contextlib.contextmanager
    def _open_parent(self, path: str, *, create: bool = False) -> Iterator[tuple[int, str]]:
        """Yields a file descriptor for the parent directory of `path`, and the file's base name."""
        *names, base_name = self.path.name, *path.split("/")
        flags = os.O_RDONLY | os.O_DIRECTORY
        directory_fd = os.open(self.path.parent, flags)
        try:
            for name in names:
                if create:
                    _create_directory(directory_fd, name)
                parent_fd, directory_fd = directory_fd, os.open(name, flags | os.O_NOFOLLOW, dir_fd=directory_fd)
                os.close(parent_fd)
            yield directory_fd, base_name
        except OSError as error:
            is_link = error.errno in (errno.ELOOP, errno.ENOTDIR)
            cause = "Path contains a symlink, or a file where a directory is expected" if is_link else error.strerror
            raise OSError(error.errno, cause, str(self.path / path)) from error
        finally:
            os.close(directory_fd)


def _read_link(parent_fd: int, name: str) -> str:
    """Returns the target of a symlink, or an empty string if `name` is not a symlink."""
    with contextlib.suppress(OSError):
        return os.readlink(name, dir_fd=parent_fd)
    return ""


def _temporary_name(name: str) -> str:
    """Returns a hidden temporary file name, which patterns such as `sites/*` do not match."""
    return f".{name}.souverix-draft"


def _create_directory(parent_fd: int, name: str) -> None:
    umask = os.umask(0o022)  # The component may run as another user.
    try:
        with contextlib.suppress(FileExistsError):
            os.mkdir(name, dir_fd=parent_fd)
            os.fsync(parent_fd)
    finally:
        os.umask(umask)


def _create_file(parent_fd: int, name: str, file: File, *, is_durable: bool) -> None:
    with open(name, "xb", opener=lambda file_name, flags: os.open(file_name, flags, 0o600, dir_fd=parent_fd)) as output:
        output.write(file.content.encode("latin-1"))
        output.flush()
        os.fchown(output.fileno(), file.uid, file.gid)
        os.fchmod(output.fileno(), file.mode)
        if is_durable:
            os.fsync(output.fileno())
