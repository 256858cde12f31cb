"""Reads and writes the files of a directory without leaving it. The component's user may change it at any moment."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from souverix.node.host.erasing import overwrite_if_unlinked
from souverix.templates.rendering import MAX_OUTPUT_BYTES

MAX_COPIED_ENTRIES = 2_000
MAX_COPIED_BYTES = 32 * 2**20
"""Most that is copied for a validation. A directory with more holds data, not configuration."""


@dataclass(frozen=True, slots=True, kw_only=True)
class File:
    """A regular file."""

    #: One character for each byte (Latin-1), so that JSON can hold any content.
    content: str
    mode: int
    uid: int
    gid: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SecretFile(File):
    """A regular file on tmpfs, and a link to it."""


class Directory:
    """Neither it nor anything in it is followed if it is a link. Methods raise OSError, which names the file."""

    def __init__(self, path: Path, on_tmpfs: Path | None = None) -> None:
        """`on_tmpfs` holds each `SecretFile`. Without it, they are written like others."""
        self.path, self.on_tmpfs = path, on_tmpfs

    def read(self, path: str) -> File | None:
        """Returns a file; None if there is none. Raises OSError."""
        with contextlib.suppress(FileNotFoundError), self._parent_of(path) as (at, name):
            if self.on_tmpfs and _target_of(at, name) == str(self.on_tmpfs / path):
                linked = Directory(self.on_tmpfs).read(path)
                if linked is not None:
                    return SecretFile(**asdict(linked))
            # Without O_NONBLOCK, opening a named pipe would wait for ever.
            flags = os.O_NOFOLLOW | os.O_NONBLOCK
            with open(name, "rb", opener=lambda n, f: os.open(n, f | flags, dir_fd=at)) as file:
                found = os.fstat(file.fileno())
                if not stat.S_ISREG(found.st_mode):
                    raise OSError(errno.EINVAL, "It is not a regular file")
                if found.st_size > MAX_OUTPUT_BYTES:
                    raise OSError(errno.EFBIG, f"It is larger than {MAX_OUTPUT_BYTES} bytes")
                content = file.read(MAX_OUTPUT_BYTES).decode("latin-1")
            mode = stat.S_IMODE(found.st_mode)
            return File(content=content, mode=mode, uid=found.st_uid, gid=found.st_gid)
        return None

    def differing(self, files: Mapping[str, File | None]) -> dict[str, File | None]:
        """Returns those of the files that are otherwise here, or cannot be read. None stands for no file."""
        differing = dict(files)
        for path, file in files.items():
            with contextlib.suppress(OSError):
                if self.read(path) == file:
                    del differing[path]
        return differing

    def write(self, files: Mapping[str, File | None]) -> None:
        """Replaces files, and deletes those that are None; durable on return. A full disk changes none of them."""
        differing = self.differing(files)
        self._remove_drafts(files)
        try:
            for path, file in differing.items():
                if file is not None:
                    self._write_draft(path, file)
            secret = {p: f for p, f in differing.items() if isinstance(f, SecretFile)}
            if self.on_tmpfs:
                Directory(self.on_tmpfs).write({path: secret.get(path) for path in differing})
            for path, file in differing.items():
                with self._parent_of(path) as (at, name), contextlib.ExitStack() as stack:
                    if path in secret:
                        stack.enter_context(
                            overwrite_if_unlinked(Path(f"/proc/self/fd/{at}", name))
                        )
                    if file is None:
                        os.unlink(name, dir_fd=at)
                    else:
                        os.rename(_draft_of(name), name, src_dir_fd=at, dst_dir_fd=at)
                    os.fsync(at)
        finally:
            self._remove_drafts(differing)

    def copy_to(self, copy: Path) -> None:
        """Copies directories, links and what `read` accepts. Inner links lead into the copy. Raises OSError."""
        copy.mkdir()
        size_bytes = 0
        for count, entry in enumerate(self.path.rglob("*")):
            if count >= MAX_COPIED_ENTRIES or size_bytes > MAX_COPIED_BYTES:
                problem = "It is too large to be copied for the validation"
                raise OSError(errno.EFBIG, problem, str(self.path))
            path = str(entry.relative_to(self.path))
            with Directory(copy)._parent_of(path, create=True) as (at, name):
                if entry.is_symlink():
                    to = Path(os.path.normpath(entry.parent / entry.readlink()))
                    to = copy / to.relative_to(self.path) if to.is_relative_to(self.path) else to
                    os.symlink(to, name, dir_fd=at)
                elif entry.is_dir():
                    os.mkdir(name, dir_fd=at)
                elif file := self.readable(path):
                    size_bytes += len(file.content)
                    own = replace(file, mode=file.mode & 0o777, uid=-1, gid=-1)
                    _create(at, name, own, is_durable=False)

    def readable(self, path: str) -> File | None:
        """Returns a file; None if there is none, or it cannot be read."""
        with contextlib.suppress(OSError):
            return self.read(path)
        return None

    def _write_draft(self, path: str, file: File) -> None:
        with self._parent_of(path, create=True) as (at, name):
            if self.on_tmpfs and isinstance(file, SecretFile):
                os.symlink(self.on_tmpfs / path, _draft_of(name), dir_fd=at)
            else:
                _create(at, _draft_of(name), file, is_durable=True)

    def _remove_drafts(self, files: Mapping[str, object]) -> None:
        for path in files:
            with contextlib.suppress(OSError), self._parent_of(path) as (at, name):
                os.unlink(_draft_of(name), dir_fd=at)

    @contextlib.contextmanager
    def _parent_of(self, path: str, *, create: bool = False) -> Iterator[tuple[int, str]]:
        """Yields a descriptor of a file's directory, and its name there."""
        *names, last = self.path.name, *path.split("/")
        flags = os.O_RDONLY | os.O_DIRECTORY
        at = os.open(self.path.parent, flags)
        try:
            for name in names:
                if create:
                    _make_directory(at, name)
                above, at = at, os.open(name, flags | os.O_NOFOLLOW, dir_fd=at)
                os.close(above)
            yield at, last
        except OSError as error:
            is_link = error.errno in (errno.ELOOP, errno.ENOTDIR)
            cause = "A link or a file is in the way" if is_link else error.strerror
            raise OSError(error.errno, cause, str(self.path / path)) from error
        finally:
            os.close(at)


def _target_of(at: int, name: str) -> str:
    """Where a link leads; empty if it is none."""
    with contextlib.suppress(OSError):
        return os.readlink(name, dir_fd=at)
    return ""


def _draft_of(name: str) -> str:
    """Hidden, so that no pattern such as `sites/*` includes it."""
    return f".{name}.souverix-draft"


def _make_directory(at: int, name: str) -> None:
    umask = os.umask(0o022)  # The component may run as another user.
    try:
        with contextlib.suppress(FileExistsError):
            os.mkdir(name, dir_fd=at)
            os.fsync(at)
    finally:
        os.umask(umask)


def _create(at: int, name: str, file: File, *, is_durable: bool) -> None:
    with open(name, "xb", opener=lambda n, flags: os.open(n, flags, 0o600, dir_fd=at)) as new:
        new.write(file.content.encode("latin-1"))
        new.flush()
        os.fchown(new.fileno(), file.uid, file.gid)
        os.fchmod(new.fileno(), file.mode)
        if is_durable:
            os.fsync(new.fileno())
