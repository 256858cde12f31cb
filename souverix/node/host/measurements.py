"""Software measurements of a node: named registers that are extended with digests, like TPM PCRs.

The controller decides which values are acceptable. These functions block on disk I/O.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from souverix.trust.agent_proofs import DIGEST_BYTES, extend_register

UNREADABLE = bytes(DIGEST_BYTES)
"""Placeholder digest for a missing or unreadable file, so that its absence is also measured."""

MAX_FILE_BYTES = 64 * 1024 * 1024
"""Maximum size of a measured file, enough for an interpreter binary. Larger files are treated as unreadable."""

MAX_PROGRAM_FILES = 512
"""Maximum number of agent source files to measure, which is half of the controller's limit."""

PROGRAM_PACKAGES = (
    "agent",
    "diagnosis",
    "dial",
    "formats",
    "inputs",
    "join",
    "manifest",
    "node",
    "payloads",
    "pkix",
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
"""The `souverix` subpackages that the agent uses. The top-level modules are measured as well."""

_READ_CHUNK_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class RegisterPart:
    """A named digest that extends a register."""

    name: str
    digest: bytes


@dataclass(frozen=True, slots=True)
class Register:
    """A measurement register. Its value depends on its parts and on their order."""

    name: str
    parts: tuple[RegisterPart, ...]

    @property
    def value(self) -> bytes:
        """The 32-byte register value: all zeros, extended with each part in order."""
        return extend_register(part.digest for part in self.parts)


def measure_text(name: str, text: str) -> RegisterPart:
    """Hashes a short string. An empty string is treated as unreadable."""
    return RegisterPart(name, hashlib.sha256(text.encode()).digest() if text else UNREADABLE)


def measure_file(path: Path, name: str) -> RegisterPart:
    """Hashes a file. A missing, unreadable or oversized file gets the `UNREADABLE` digest."""
    digest = hashlib.sha256()
    size = 0
    try:
        with path.open("rb") as file:
            while chunk := file.read(_READ_CHUNK_BYTES):
                size += len(chunk)
                if size > MAX_FILE_BYTES:
                    return RegisterPart(name, UNREADABLE)
                digest.update(chunk)
    except OSError:
        return RegisterPart(name, UNREADABLE)
    return RegisterPart(name, digest.digest())


def measure_agent_code(root: Path) -> Register:
    """Measures the agent's source files under `root`."""
    patterns = ["souverix/*.py", *(f"souverix/{package}/**/*.py" for package in PROGRAM_PACKAGES)]
    files = [file.relative_to(root) for pattern in patterns for file in sorted(root.glob(pattern))]
    parts = [measure_file(root / file, file.as_posix()) for file in files[:MAX_PROGRAM_FILES]]
    return Register("agent.program", tuple(parts))


def measure_files(paths: Sequence[str]) -> Register:
    """Measures the additional files configured by the operator."""
    return Register("files", tuple(measure_file(Path(path), path) for path in sorted(set(paths))))
