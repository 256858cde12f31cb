"""The installed packages, and their list as a blob.

Reading must never fail because of a stanza that it does not understand: that stanza is skipped, and the rest is used.
"""

from __future__ import annotations

import contextlib
import sys
import tomllib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import rfc8785

from souverix.trust.documents import Json, sha256_digest
from souverix.v1 import observation_pb2

VALUE_NAME = "packages"
MEDIA_TYPE = "application/json"

CHUNK_BYTES = 128 * 1024
"""Size of a chunk. It fits the 256 KiB that a frame may carry, and most package lists need one or two chunks."""

MAX_VALUE_BYTES = 16 * 1024 * 1024
"""Largest list reported: far above any real host, and far below the size of the backlog."""


UNPACKED_STATES = frozenset(
    {"installed", "triggers-pending", "triggers-awaited", "half-configured", "unpacked"}
)
"""States of a Debian package whose files are on the disk (dpkg(1), "Package states")."""


@dataclass(frozen=True, slots=True, order=True)
class DebianPackage:
    """One installed Debian package. `source` is empty if the source package has the same name and version."""

    name: str
    architecture: str
    version: str
    source: str = ""
    source_version: str = field(default="", compare=False)
    """Empty if it is the package's own version. Not compared, because the other fields already identify the package."""


@dataclass(frozen=True, slots=True, order=True)
class PythonPackage:
    """One installed Python distribution."""

    name: str
    version: str


@dataclass(frozen=True, slots=True, order=True)
class CondaPackage:
    """One build of conda-forge: the interpreter that the agent's package brings, or one of its libraries."""

    name: str
    version: str
    build: str
    platform: str


@dataclass(frozen=True, slots=True)
class Packages:
    """The packages installed on a host."""

    debian: tuple[DebianPackage, ...] = ()
    python: tuple[PythonPackage, ...] = ()
    conda: tuple[CondaPackage, ...] = ()


@dataclass(frozen=True, slots=True)
class Blob:
    """A value too large for an event: its reference, and its chunks by digest, in order."""

    reference: observation_pb2.BlobRef
    chunks: dict[str, bytes]


def parse_dpkg_status(lines: Iterable[str]) -> list[DebianPackage]:
    """The installed packages of a dpkg status file (deb822 stanzas, dpkg's manual page dpkg-query(1)).

    A package counts if its state, the third word of Status, says that its files are on the disk. Removed packages with
    remaining configuration files do not count, and neither do half-installed ones. Stanzas without name, version or
    status are skipped.
    """
    packages = []
    for stanza in _stanzas(lines):
        name, version = stanza.get("package", ""), stanza.get("version", "")
        state = stanza.get("status", "").split()[2:]
        if name and version and state and state[0] in UNPACKED_STATES:
            source, _, source_version = stanza.get("source", "").partition(" ")
            built_from = (source, source_version.strip(" ()"))
            architecture = stanza.get("architecture", "")
            packages.append(DebianPackage(name, architecture, version, *built_from))
    return sorted(set(packages))


def python_packages() -> list[PythonPackage]:
    """The Python distributions on this interpreter's path.

    `importlib.metadata` finds the same. It also parses their descriptions, and takes 1.6 MB of memory for good.
    """
    return sorted({each for directory in sys.path for each in packages_in(Path(directory))})


def packages_in(directory: Path) -> Iterator[PythonPackage]:
    """The Python distributions in one directory."""
    for pattern in ("*.dist-info/METADATA", "*.egg-info/PKG-INFO", "*.egg-info"):
        for file in directory.glob(pattern):
            with (
                contextlib.suppress(OSError),
                file.open(encoding="utf-8", errors="replace") as lines,
            ):
                head = next(_stanzas(lines), {})
                if "name" in head and "version" in head:
                    yield PythonPackage(head["name"], head["version"])


def interpreter_packages(pins: Path, machine: str) -> list[CondaPackage]:
    """The builds for one kind of processor in a copy of `deploy/debian/interpreter.toml`. Empty without that file."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        for table in tomllib.loads(pins.read_text(encoding="utf-8")).values():
            if table["machine"] == machine:
                pinned = (each.split("=") for each in table["builds"])
                return sorted(
                    CondaPackage(name, version, build, table["platform"])
                    for name, version, build in pinned
                )
    return []


def packages_value(packages: Packages) -> Blob | None:
    """The package list as a blob: canonical JSON, packages sorted. None if it exceeds MAX_VALUE_BYTES."""
    python: list[Json] = [{"name": each.name, "version": each.version} for each in packages.python]
    document: Json = {"debian": list(map(_debian_entry, packages.debian)), "python": python}
    content = rfc8785.dumps(document)
    if len(content) > MAX_VALUE_BYTES:
        return None
    return split_into_chunks(content, VALUE_NAME, MEDIA_TYPE)


def split_into_chunks(content: bytes, name: str, media_type: str) -> Blob:
    """Split the content into chunks, and make a reference to it."""
    pieces = [content[at : at + CHUNK_BYTES] for at in range(0, len(content), CHUNK_BYTES)]
    chunks = {sha256_digest(piece): piece for piece in pieces}
    reference = observation_pb2.BlobRef(
        name=name, media_type=media_type, digest=sha256_digest(content), size_bytes=len(content)
    )
    if len(pieces) > 1:
        for piece in pieces:
            reference.chunks.add(digest=sha256_digest(piece), size_bytes=len(piece))
    return Blob(reference, chunks)


def _debian_entry(package: DebianPackage) -> dict[str, Json]:
    entry: dict[str, Json] = {
        "name": package.name,
        "version": package.version,
        "architecture": package.architecture,
    }
    if package.source:
        entry["source"] = package.source
    return entry


def _stanzas(lines: Iterable[str]) -> Iterator[dict[str, str]]:
    """The fields of each stanza by their names in lower case. Only the first line of the first field counts."""
    stanza: dict[str, str] = {}
    for raw in lines:
        line = raw.rstrip("\r\n")
        if not line.strip():
            if stanza:
                yield stanza
            stanza = {}
        elif not line[0].isspace():
            name, colon, value = line.partition(":")
            if colon:
                stanza.setdefault(name.strip().lower(), value.strip())
    if stanza:
        yield stanza
