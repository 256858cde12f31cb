"""The files that define a node's pinned signers: the owner's pins file and the key rotations from the controller."""

import json
import stat
from collections.abc import Iterable
from pathlib import Path

OFFERED_FILE = "pin_rotations.json"
"""File in the agent's state directory that contains the unverified rotations sent by the controller."""

VERIFICATION_DIRECTORY = "verification"
"""Subdirectory of the updater service's directory that contains the accepted rotations and release counters."""


def pins_file_path(settings_file: Path) -> Path:
    """Returns the path of the pins file, for example node.pins.toml next to node.toml. The file may not exist."""
    return settings_file.with_suffix(".pins.toml")


def get_pins_version(file: Path) -> str:
    """Returns a string that changes when the pins file is created, modified, replaced or deleted."""
    try:
        file_stat = file.stat()
    except OSError as error:
        return f"errno {error.errno}"
    return f"{file_stat.st_ino}/{file_stat.st_ctime_ns}"


def find_unsafe_permissions(file: Path, uid: int = 0) -> str:
    """Describes how anyone except root and `uid` could modify or remove a file, or returns "". Raises OSError."""
    resolved_path = file.resolve()
    for path in (resolved_path, *resolved_path.parents, *file.absolute().parents):
        file_stat = path.stat()
        if file_stat.st_uid not in (0, uid):
            return f"{path} is not owned by root"
        is_sticky = stat.S_ISDIR(file_stat.st_mode) and file_stat.st_mode & stat.S_ISVTX
        if file_stat.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not is_sticky:
            return f"{path} is writable by group or others"
    return ""


def encode_rotations(documents: Iterable[str]) -> bytes:
    """Encodes signer key rotation documents (rotations) as a JSON list."""
    return json.dumps([*documents]).encode()


def parse_rotations(content: bytes) -> tuple[str, ...]:
    """Parses a JSON list of signer key rotation documents (rotations). Raises ValueError."""
    try:
        documents = json.loads(content)
    except RecursionError as error:
        raise ValueError("the JSON is nested too deeply") from error
    if not isinstance(documents, list) or not all(isinstance(document, str) for document in documents):
        raise ValueError("expected a list of signer pin updates")
    return tuple(documents)
