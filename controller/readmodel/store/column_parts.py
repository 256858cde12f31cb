"""The store's table for the read model's checkpoint. `column_checkpoint.py` defines the contents of its parts."""

import sqlite3
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from zlib import crc32

from controller.readmodel.store import checksums
from controller.readmodel.store.compression import Compression
from federation.errors import CorruptStore

SCHEMA = """
CREATE TABLE column_parts (name TEXT PRIMARY KEY, checksum INTEGER NOT NULL, data BLOB NOT NULL) STRICT;
"""

_PUT = """
INSERT INTO column_parts VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET checksum = excluded.checksum, data = excluded.data
"""

#: Looks up each part by name, which proves that reads and writes can find it.
_LIST = """
SELECT name, checksum FROM column_parts WHERE name IN (SELECT name FROM column_parts WHERE name > '') ORDER BY name
"""


@dataclass
class ColumnChanges:
    """The changes to the parts in one transaction."""

    #: Functions that encode the new parts, by name. They work on copies, so they can run on any thread.
    encode: dict[str, Callable[[], bytes]] = field(default_factory=dict)
    dropped: list[str] = field(default_factory=list)
    #: If True, all existing parts are dropped.
    replaces_all: bool = False
    #: True if further changes did not fit, so that the next transaction should follow immediately.
    has_more: bool = False


def write_column_parts(connection: sqlite3.Connection, changes: ColumnChanges) -> None:
    """Applies changes within the connection's current transaction."""
    if changes.replaces_all:
        connection.execute("DELETE FROM column_parts")
    connection.executemany("DELETE FROM column_parts WHERE name = ?", zip(changes.dropped))
    pack = Compression().pack
    for name, encode in changes.encode.items():
        packed = pack(encode())
        connection.execute(_PUT, (name, crc32(packed, checksums.name_seed(name)), packed))


def read_column_parts(connection: sqlite3.Connection) -> Iterator[tuple[str, bytes]]:
    """Yields each part's name and data, sorted by name. Raises `CorruptStore` if a part is lost or damaged."""
    unpack = Compression().unpack
    for name, packed in iter_verified_parts(connection):
        yield name, unpack(packed)


def iter_verified_parts(connection: sqlite3.Connection) -> Iterator[tuple[str, bytes]]:
    """Yields the compressed parts, except those that are dropped during the iteration. Raises `CorruptStore`."""
    try:
        part_checksums = dict(connection.execute(_LIST))
        checksums.verify_total(connection, "column_parts", sum(part_checksums.values()))
        for name in part_checksums:
            for packed, checksum in connection.execute(
                "SELECT data, checksum FROM column_parts WHERE name = ?", (name,)
            ).fetchall():
                yield name, checksums.verify(name, packed, checksums.name_seed(name), checksum)
    except checksums.CORRUPTION_ERRORS as error:
        raise CorruptStore(str(error)) from error
