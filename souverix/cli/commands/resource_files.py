"""Finds the resource files under a path.

`apply --prune` deletes the resources that it does not find. So a file or link that might hold resources is never
skipped: it is either returned, or an error.
"""

import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path

from souverix.cli.documents import STDIN, prefix_errors
from souverix.client.errors import BadInput
from souverix.inputs.documents import has_document_suffix
from souverix.inputs.text import decode_text

#: The longest target of a symbolic link on Linux.
_MAX_LINK_BYTES = 4095


def find_resource_files(path: Path, *, require_submodules: bool = False) -> list[Path]:
    """Returns the resource files at or under `path` in a stable order. Raises `BadInput`.

    `path` itself can be any file, a pipe, or `-` for standard input. In a directory, symbolic links are followed, and
    hidden names such as .github are skipped. With `require_submodules`, an empty Git submodule is an error.
    """
    try:
        if str(path) == STDIN or not stat.S_ISDIR(_get_mode(path)):
            return [path]
        return list(_walk(path, set(), require_submodules=require_submodules))
    except FileNotFoundError as error:
        raise BadInput(
            f"{error.filename} does not exist",
            "check the path, or generate resource files with `souverixctl export DIR`",
        ) from error
    except OSError as error:
        raise BadInput(f"failed to read {error.filename}: {error.strerror}") from error


def _walk(directory: Path, visited: set[Path], *, require_submodules: bool) -> Iterator[Path]:
    real_directory = directory.resolve()
    if real_directory in visited:
        return
    visited.add(real_directory)
    entries = sorted(directory.iterdir())
    if require_submodules and not entries and _is_submodule(real_directory):
        raise BadInput(
            f"{directory} is a Git submodule that is not checked out, so --prune would delete its resources",
            "run `git submodule update --init --recursive`",
        )
    for entry in entries:
        if entry.name.startswith("."):
            continue
        mode = _get_mode(entry)
        target = entry.resolve() if entry.is_symlink() else real_directory / entry.name
        if stat.S_ISDIR(mode):
            # Such a link would also add the directory's siblings, such as the files of another fleet.
            if real_directory.is_relative_to(target):
                raise BadInput(f"{entry} is a symbolic link to a directory that contains it", "remove the link")
            yield from _walk(entry, visited, require_submodules=require_submodules)
        elif has_document_suffix(entry) or has_document_suffix(target):
            if not stat.S_ISREG(mode):  # Reading a pipe that nothing writes to would block forever.
                raise BadInput(f"{entry} is not a regular file", "remove it, or pass it with its own -f")
            yield entry if has_document_suffix(entry) else target
        elif stat.S_ISREG(mode) and _is_link_as_text(entry, visited):
            raise BadInput(
                f"{entry} is a symbolic link that Git checked out as a text file, so its resources cannot be read",
                "check out the repository with `git clone -c core.symlinks=true`; if the file is no link, end it with "
                "a line break",
            )


def _is_link_as_text(file: Path, visited: set[Path]) -> bool:
    """Returns whether a file contains only a relative path that might lead to resources outside the `visited` trees.

    That is how Git writes a symbolic link if core.symlinks is false, which is the default on Windows.
    """
    if not 0 < file.stat().st_size <= _MAX_LINK_BYTES:
        return False
    try:
        text = os.fsdecode(file.read_bytes())
    except PermissionError:  # Git makes its files readable.
        return False
    if not text.isprintable() or text.startswith("/"):
        return False
    target, looks_like_path = file.parent / text, text.startswith(("./", "../"))
    if _is_walked(target.resolve(), visited):
        return False
    if target.is_file():  # Without a suffix, it may be another such link.
        return has_document_suffix(target) or (not target.suffix and looks_like_path)
    # A broken link counts too, but a command such as `../deploy.sh prod` does not.
    return target.is_dir() or (looks_like_path and " " not in text)


def _is_walked(real_path: Path, visited: set[Path]) -> bool:
    """Returns whether the walk of one of the `visited` directories includes a path."""
    for path in (real_path, *real_path.parents):
        if path in visited:
            return True
        if path.name.startswith("."):
            break
    return False


def _get_mode(path: Path) -> int:
    """Returns the mode of a file or a link's target. Raises `BadInput` for a broken link, and `OSError`."""
    try:
        return path.stat().st_mode
    except OSError as error:
        # Whatever its name, the link may have led to a directory.
        if path.is_symlink():
            raise BadInput(
                f"cannot follow the symbolic link {path} to {path.readlink()}: {error.strerror}",
                "restore its target, or remove the link",
            ) from error
        raise


def _is_submodule(real_directory: Path) -> bool:
    """Returns whether a .gitmodules file lists a directory. Other empty directories are left by deleted files."""
    for parent in real_directory.parents:
        if (file := parent / ".gitmodules").is_file():
            with prefix_errors(str(file)):
                paths = re.findall(r'(?m)^\s*path\s*=\s*"?(.*?)"?\s*$', decode_text(file.read_bytes()))
            if any(parent / path == real_directory for path in paths):
                return True
    return False
