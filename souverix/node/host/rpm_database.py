"""Lists the installed RPM packages from rpm's SQLite database, without changing any of its files.

rpm keeps the `-wal` and `-shm` files after it exits, because unprivileged users need them and cannot create them. An
ordinary SQLite connection would delete both files, and `mode=ro` alone would still create or rewrite them.

Each row of the table `Packages` is a package header: two lengths, an index of tags, and the values of those tags. The
layout is the same in package formats 4 and 6.
"""

import contextlib
import enum
import sqlite3
import struct
from pathlib import Path

from souverix.node.host.packages import PackageDatabaseError, RpmPackage

DIRECTORIES = ("usr/lib/sysimage/rpm", "usr/share/rpm", "var/lib/rpm")
"""Database locations in order of precedence. On an image-based host, /usr belongs to the booted image."""

UNSUPPORTED_FORMATS = {"Packages": "Berkeley DB", "Packages.db": "NDB"}
"""The database formats of RHEL 8 and SUSE, by file name."""

MAX_PACKAGES = 20_000
"""Maximum number of packages to read. A controller accepts no larger SBOM."""

LOCK_TIMEOUT_S = 5.0

_LENGTHS = struct.Struct(">II")  # The number of index entries, and the size of the values in bytes.
_INDEX_ENTRY = struct.Struct(">I4xI4x")  # The tag and offset, without the type and count.
_INTEGER = struct.Struct(">I")


class _Tag(enum.IntEnum):
    NAME = 1000
    VERSION = 1001
    RELEASE = 1002
    EPOCH = 1003
    ARCH = 1022
    SOURCERPM = 1044


def read_rpm_packages(root: Path) -> list[RpmPackage]:
    """Returns the sorted packages of the system at `root`, or an empty list if it has no RPM database.

    Raises:
        PackageDatabaseError: The database cannot be read completely. A partial list would hide vulnerable packages.
    """
    for directory in DIRECTORIES:
        try:
            if _get_size(database := root / directory / "rpmdb.sqlite") is not None:
                return _read_database(database)
            _reject_unsupported_formats(root / directory)
        except (OSError, sqlite3.Error, ValueError) as error:
            raise PackageDatabaseError(f"the RPM database in /{directory}", error) from error
    return []


def _reject_unsupported_formats(directory: Path) -> None:
    for file_name, format_name in UNSUPPORTED_FORMATS.items():
        if _get_size(directory / file_name):
            raise ValueError(f"the {format_name} format is not supported")


def _get_size(file: Path) -> int | None:
    """Returns a file's size, or None if it does not exist. Unlike `Path.exists`, never hides a permission error."""
    try:
        return file.stat().st_size
    except FileNotFoundError:
        return None


def _read_database(database: Path) -> list[RpmPackage]:
    """Reads a consistent snapshot, including transactions that are still in the write-ahead log."""
    database = database.resolve()
    modified_ns = database.stat().st_mtime_ns
    wal_bytes, shm_bytes = (_get_size(Path(f"{database}-{suffix}")) for suffix in ("wal", "shm"))
    if wal_bytes or (wal_bytes == 0 and shm_bytes):
        return _query_packages(f"{database.as_uri()}?mode=ro&readonly_shm=1")
    # SQLite cannot lock the database without both files, so check afterwards that rpm has not written to it.
    packages = _query_packages(f"{database.as_uri()}?mode=ro&immutable=1")
    if database.stat().st_mtime_ns != modified_ns:
        raise ValueError("the database changed while it was being read")
    return packages


def _query_packages(uri: str) -> list[RpmPackage]:
    with (
        contextlib.closing(sqlite3.connect(uri, uri=True, timeout=LOCK_TIMEOUT_S)) as connection,
        contextlib.closing(connection.cursor()) as rows,
    ):
        rows.execute("SELECT hnum, blob FROM Packages LIMIT ?", (MAX_PACKAGES + 1,))
        packages = []
        for number, header in rows:
            try:
                packages.append(_parse_header(header))
            except (struct.error, KeyError, TypeError, ValueError) as error:
                raise ValueError(f"package header {number} is corrupt") from error
    if len(packages) > MAX_PACKAGES:
        raise ValueError(f"more than {MAX_PACKAGES} packages are installed")
    # rpm stores each trusted signing key as a pseudo-package.
    return sorted({package for package in packages if package.name != "gpg-pubkey"})


def _parse_header(header: bytes) -> RpmPackage:
    entry_count, value_bytes = _LENGTHS.unpack_from(header)
    values_start = _LENGTHS.size + entry_count * _INDEX_ENTRY.size
    if values_start + value_bytes != len(header):
        raise ValueError("the header does not have its declared length")
    index = _INDEX_ENTRY.iter_unpack(header[_LENGTHS.size : values_start])
    offsets = {tag: values_start + offset for tag, offset in index}

    def read_string(tag: _Tag) -> str:
        start = offsets[tag]
        return header[start : header.index(b"\0", start)].decode(errors="replace")

    name, version, release = map(read_string, (_Tag.NAME, _Tag.VERSION, _Tag.RELEASE))
    if not (name and version and release):
        raise ValueError("the header does not identify a package")
    return RpmPackage(
        name=name,
        architecture=read_string(_Tag.ARCH) if _Tag.ARCH in offsets else "",
        version=f"{version}-{release}",
        epoch=_INTEGER.unpack_from(header, offsets[_Tag.EPOCH])[0] if _Tag.EPOCH in offsets else 0,
        source_rpm=read_string(_Tag.SOURCERPM) if _Tag.SOURCERPM in offsets else "",
    )
