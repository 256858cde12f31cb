"""A node's measurements of itself: named registers that are extended part by part, like the PCRs of a TPM.

The controller decides which values are correct. The functions block on the disk.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from souverix.trust.agent_proofs import DIGEST_BYTES, extended

UNREADABLE = bytes(DIGEST_BYTES)
"""The digest of a file that is missing or cannot be read. This is a measurement, too."""

MAX_FILE_BYTES = 64 * 1024 * 1024
"""Largest file that is measured: enough for an interpreter, not for a disk image. A larger one is unreadable."""

MAX_PROGRAM_FILES = 512
"""Most program files of the agent: three times the present number, and half of what the controller accepts."""

PROGRAM_PACKAGES = (
    "agent",
    "diagnosis",
    "dial",
    "formats",
    "join",
    "manifest",
    "node",
    "payloads",
    "settings",
    "state_machine",
    "telemetry",
    "templates",
    "tpm",
    "transport",
    "trust",
    "tunnels",
    "v1",
)
"""The packages within `souverix` that the agent runs. It has the modules beside them, too."""

_PIECE_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Part:
    """One item that extends a register."""

    name: str
    digest: bytes


@dataclass(frozen=True, slots=True)
class Register:
    """A measurement register. Its value depends on its parts and on their order."""

    name: str
    parts: tuple[Part, ...]

    @property
    def value(self) -> bytes:
        """32 bytes: zeros, extended by each part in turn."""
        return extended(part.digest for part in self.parts)


def text_part(name: str, text: str) -> Part:
    """A short text as a part. An empty text counts as unreadable."""
    return Part(name, hashlib.sha256(text.encode()).digest() if text else UNREADABLE)


def file_part(path: Path, name: str) -> Part:
    """A file as a part."""
    digest = hashlib.sha256()
    size = 0
    try:
        with path.open("rb") as file:
            while piece := file.read(_PIECE_BYTES):
                size += len(piece)
                if size > MAX_FILE_BYTES:
                    return Part(name, UNREADABLE)
                digest.update(piece)
    except OSError:
        return Part(name, UNREADABLE)
    return Part(name, digest.digest())


def program_register(root: Path) -> Register:
    """The program files of the agent, from its packages below `root`."""
    patterns = ["souverix/*.py", *(f"souverix/{package}/**/*.py" for package in PROGRAM_PACKAGES)]
    files = [file.relative_to(root) for pattern in patterns for file in sorted(root.glob(pattern))]
    parts = [file_part(root / file, file.as_posix()) for file in files[:MAX_PROGRAM_FILES]]
    return Register("agent.program", tuple(parts))


def files_register(paths: Sequence[str]) -> Register:
    """The files that the operator named."""
    return Register("files", tuple(file_part(Path(path), path) for path in sorted(set(paths))))
