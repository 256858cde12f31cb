"""The files of a node's pins: the owner's, and the successions that the agent has received."""

from __future__ import annotations

import json
import stat
from collections.abc import Iterable
from pathlib import Path

OFFERED_FILE = "pin_successions.json"
"""In the agent's state directory: the successions that the controller has sent, unverified."""

VERIFICATION_DIRECTORY = "verification"
"""In the directory of the updating process: the successions that it has followed, and the counters."""


def pins_file_of(settings_file: Path) -> Path:
    """Returns where the pins are, if the node has any: node.pins.toml beside node.toml."""
    return settings_file.with_suffix(".pins.toml")


def why_unprotected(file: Path, user: int = 0) -> str:
    """Returns how somebody besides root and a user can change or remove a file; empty if nobody can. Raises OSError."""
    real = file.resolve()
    for path in (real, *real.parents, *file.absolute().parents):
        found = path.stat()
        if found.st_uid not in (0, user):
            return f"{path} does not belong to root"
        is_sticky = stat.S_ISDIR(found.st_mode) and found.st_mode & stat.S_ISVTX
        if found.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not is_sticky:
            return f"others than its owner may write {path}"
    return ""


def encode_successions(documents: Iterable[str]) -> bytes:
    """Returns the content of a file of successions."""
    return json.dumps([*documents]).encode()


def parse_successions(content: bytes) -> tuple[str, ...]:
    """Returns the successions in a file. Raises ValueError."""
    try:
        documents = json.loads(content)
    except RecursionError as error:
        raise ValueError("it nests too deep") from error
    if not isinstance(documents, list) or not all(isinstance(each, str) for each in documents):
        raise ValueError("it holds no list of successions")
    return tuple(documents)
