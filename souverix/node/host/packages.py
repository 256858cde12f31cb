"""Lists the installed packages and encodes the list as a blob.

Malformed stanzas are skipped, so that one bad entry never makes the whole list unavailable.
"""

import contextlib
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import rfc8785

from souverix.inputs.toml import read_toml
from souverix.trust.documents import Json, sha256_digest
from souverix.v1 import observation_pb2

BLOB_NAME = "packages"
MEDIA_TYPE = "application/json"

CHUNK_BYTES = 128 * 1024
"""Chunk size. It is within the 256 KiB frame limit, and most package lists fit in one or two chunks."""

MAX_BLOB_BYTES = 16 * 1024 * 1024
"""Maximum size of a reported package list: far larger than any real list, and far smaller than the backlog."""


UNPACKED_STATES = frozenset({"installed", "triggers-pending", "triggers-awaited", "half-configured", "unpacked"})
"""States in which a Debian package's files are on disk (dpkg(1), "Package states")."""

_SINGLE_BUILT_USING = re.compile(r"(\S+) \(= (\S+)\)")


class PackageDatabaseError(Exception):
    """A package database exists, but cannot be read. The message is shown to users."""

    def __init__(self, database: str, cause: Exception) -> None:
        reason = cause.strerror if isinstance(cause, OSError) else None
        super().__init__(f"failed to read {database}: {reason or cause}")


@dataclass(frozen=True, slots=True, order=True)
class DebianPackage:
    """One installed Debian package. `source` is empty if the source package has the same name and version."""

    name: str
    architecture: str
    version: str
    source: str = ""
    source_version: str = field(default="", compare=False)
    """Empty if equal to `version`. Excluded from comparisons, because the other fields already identify the package."""


@dataclass(frozen=True, slots=True, order=True)
class RpmPackage:
    """One installed RPM package."""

    name: str
    architecture: str
    version: str
    """The version and release, such as "3.0.7-27.el9"."""
    epoch: int = 0
    source_rpm: str = ""
    """The source package's file name, such as "openssl-3.0.7-27.el9.src.rpm". Empty if unknown."""

    @property
    def full_version(self) -> str:
        """The version with its non-zero epoch, such as "1:3.0.7-27.el9"."""
        return f"{self.epoch}:{self.version}" if self.epoch else self.version


@dataclass(frozen=True, slots=True, order=True)
class PythonPackage:
    """One installed Python distribution."""

    name: str
    version: str


@dataclass(frozen=True, slots=True, order=True)
class CondaPackage:
    """A conda-forge build bundled with the agent: the Python interpreter or one of its libraries."""

    name: str
    version: str
    build: str
    platform: str


@dataclass(frozen=True, slots=True)
class Packages:
    """The packages installed on a host, and the kernel that it runs."""

    debian: tuple[DebianPackage, ...] = ()
    python: tuple[PythonPackage, ...] = ()
    conda: tuple[CondaPackage, ...] = ()
    rpm: tuple[RpmPackage, ...] = ()
    running_kernel: str = ""
    """The output of `uname -rv`. Empty if unknown."""
    error: str = ""
    """Why the operating system's packages are unknown. Empty if `debian` and `rpm` are complete."""


@dataclass(frozen=True, slots=True)
class Blob:
    """Content too large for an event, stored as a reference and ordered chunks keyed by digest."""

    reference: observation_pb2.BlobRef
    chunks: dict[str, bytes]


def read_debian_packages(root: Path) -> list[DebianPackage]:
    """Returns the packages of the system at `root`, if it has a dpkg database. Raises `PackageDatabaseError`."""
    try:
        # Read line by line, because the file is several megabytes and the process rarely returns peak memory to the OS.
        with (root / "var/lib/dpkg/status").open(encoding="utf-8", errors="replace") as lines:
            return parse_dpkg_status(lines)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise PackageDatabaseError("the dpkg database in /var/lib/dpkg", error) from error


def parse_dpkg_status(lines: Iterable[str]) -> list[DebianPackage]:
    """Returns the installed packages in a dpkg status file (deb822 stanzas; see dpkg-query(1)).

    A package is included if its state, the third word of Status, indicates that its files are on disk. This excludes
    half-installed packages and removed packages that left configuration files behind. Stanzas without a name, version
    or status are skipped.
    """
    packages = []
    for stanza in _parse_stanzas(lines):
        name, version = stanza.get("package", ""), stanza.get("version", "")
        state = stanza.get("status", "").split()[2:]
        if name and version and state and state[0] in UNPACKED_STATES:
            architecture = stanza.get("architecture", "")
            packages.append(DebianPackage(name, architecture, version, *_parse_source(stanza)))
    return sorted(set(packages))


def _parse_source(stanza: dict[str, str]) -> tuple[str, str]:
    """Returns the name and version of the source package that contains a package's code.

    The `Source` of a signed kernel or boot loader, such as linux-signed-amd64, contains only signatures. Advisories
    refer to the package in `Built-Using`.
    """
    source, _, version = stanza.get("source", "").partition(" ")
    is_signed = "signed" in (source or stanza["package"]).split("-")
    if is_signed and (original := _SINGLE_BUILT_USING.fullmatch(stanza.get("built-using", ""))):
        return original[1], "" if original[2] == stanza["version"] else original[2]
    return source, version.strip(" ()")


def python_packages() -> list[PythonPackage]:
    """Returns the Python distributions on this interpreter's path.

    `importlib.metadata` would give the same result, but it also parses descriptions and permanently uses 1.6 MB of
    memory.
    """
    return sorted({package for directory in sys.path for package in find_python_packages(Path(directory))})


def find_python_packages(directory: Path) -> Iterator[PythonPackage]:
    """Yields the Python distributions installed in a directory."""
    for pattern in ("*.dist-info/METADATA", "*.egg-info/PKG-INFO", "*.egg-info"):
        for file in directory.glob(pattern):
            with contextlib.suppress(OSError), file.open(encoding="utf-8", errors="replace") as lines:
                headers = next(_parse_stanzas(lines), {})
                if "name" in headers and "version" in headers:
                    yield PythonPackage(headers["name"], headers["version"])


def interpreter_packages(pins_file: Path, machine: str) -> list[CondaPackage]:
    """Reads the builds for a CPU architecture from a copy of `deploy/debian/interpreter.toml`, if the file exists."""
    with contextlib.suppress(ValueError, LookupError, TypeError):
        for table in read_toml(pins_file).values():
            if table["machine"] == machine:
                pinned_builds = (spec.split("=") for spec in table["builds"])
                return sorted(
                    CondaPackage(name, version, build, table["platform"]) for name, version, build in pinned_builds
                )
    return []


def build_packages_blob(packages: Packages) -> Blob | None:
    """Encodes the package list as a canonical JSON blob. Returns None if it exceeds `MAX_BLOB_BYTES`."""
    python: list[Json] = [{"name": package.name, "version": package.version} for package in packages.python]
    document: dict[str, Json] = {
        "debian": list(map(_debian_entry, packages.debian)),
        "python": python,
        "rpm": list(map(_rpm_entry, packages.rpm)),
    }
    if packages.error:
        document["error"] = packages.error
    content = rfc8785.dumps(document)
    if len(content) > MAX_BLOB_BYTES:
        return None
    return split_into_chunks(content, BLOB_NAME, MEDIA_TYPE)


def split_into_chunks(content: bytes, name: str, media_type: str) -> Blob:
    """Splits `content` into chunks and returns them with a blob reference."""
    ordered_chunks = [content[offset : offset + CHUNK_BYTES] for offset in range(0, len(content), CHUNK_BYTES)]
    chunks = {sha256_digest(chunk): chunk for chunk in ordered_chunks}
    reference = observation_pb2.BlobRef(
        name=name, media_type=media_type, digest=sha256_digest(content), size_bytes=len(content)
    )
    if len(ordered_chunks) > 1:
        for chunk in ordered_chunks:
            reference.chunks.add(digest=sha256_digest(chunk), size_bytes=len(chunk))
    return Blob(reference, chunks)


def _debian_entry(package: DebianPackage) -> dict[str, Json]:
    entry: dict[str, Json] = {"name": package.name, "version": package.version, "architecture": package.architecture}
    if package.source:
        entry["source"] = package.source
    return entry


def _rpm_entry(package: RpmPackage) -> dict[str, Json]:
    return {"name": package.name, "version": package.full_version, "architecture": package.architecture}


def _parse_stanzas(lines: Iterable[str]) -> Iterator[dict[str, str]]:
    """Yields each stanza's fields keyed by lower-case name, ignoring continuation lines and repeated fields."""
    stanza: dict[str, str] = {}
    for raw_line in lines:
        line = raw_line.rstrip("\r\n")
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
