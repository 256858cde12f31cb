"""Stores the rows of `federation.state.commands` in the store file.

No list of these rows exists in memory, so the absence of a row needs proof: a finished delivery that seems to be
missing would be sent again. The table is a single b-tree, in which a search ends between two rows that it has compared
with its key. If a damaged key has misled the search, that key is one of those two, so every miss verifies both. Lost
rows are detected by the table's total (see `checksums`).
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from zlib import crc32

from controller.readmodel.store import checksums
from controller.readmodel.store.compression import Compression
from controller.readmodel.store.connections import StoreConnections
from federation.errors import CorruptStore
from federation.state.commands import CommandRows, Gap, ListedRow, RowKey, format_row_key
from federation.state.table import Aspects
from federation.storage.stored_writes import pack_aspects

#: Rows per query of a scan. No query stays open between pages, because it would hide later writes from the reader.
SCAN_PAGE_ROWS = 256

COMMANDS_SCHEMA = """
CREATE TABLE commands (
    key TEXT PRIMARY KEY,
    number BLOB NOT NULL,
    key_checksum INTEGER NOT NULL,
    checksum INTEGER NOT NULL,
    aspects BLOB NOT NULL
) STRICT, WITHOUT ROWID;
"""

_PUT = """
INSERT INTO commands VALUES {rows} ON CONFLICT DO UPDATE SET number = excluded.number,
    key_checksum = excluded.key_checksum, checksum = excluded.checksum, aspects = excluded.aspects
"""

_DELETE = "DELETE FROM commands WHERE key IN (VALUES {rows})"
_ROWS_FROM = "SELECT * FROM commands WHERE key >= ? ORDER BY key LIMIT ?"
_KEYS_FROM = "SELECT key, number, key_checksum FROM commands WHERE key >= ? ORDER BY key"
_KEY_BEFORE = "SELECT key, number, key_checksum FROM commands WHERE key < ? ORDER BY key DESC LIMIT 1"


class StoredCommandRows:
    """The `commands` table. `load` and `scan` run on the event loop, and the other methods on the worker thread.

    Reads raise one of `CORRUPTION_ERRORS` if the table is damaged.
    """

    def __init__(self, connections: StoreConnections) -> None:
        self._connections = connections
        self._pack = Compression().pack
        self._unpack = Compression().unpack
        #: Most rows are index rows, which have no value.
        self._packed_empty = self._pack(pack_aspects({}))

    def load(self, key: RowKey) -> bytes | Gap:
        """Returns a row's serialized aspects, or the gap around `key` if the row is absent. Raises `CorruptStore`."""
        connection = self._connections.reader
        rows = connection.execute(_ROWS_FROM, (key, 1)).fetchall()
        next_key = _verify_key(rows[0]) if rows else None
        if next_key == key:
            return self._unpack(_verify_value(rows[0]))
        gap = Gap(_read_key_before(connection, key), next_key)
        if not gap.covers(key):
            raise CorruptStore("table commands is out of order")
        return gap

    def scan(self, group: str, start: str) -> Iterator[ListedRow]:
        """Yields a group's rows in name order, from the name `start` on."""
        while len(page := self._read_names(group, start)) > SCAN_PAGE_ROWS:
            start, _ = page.pop()
            yield from page
        yield from page

    def _read_names(self, group: str, start: str) -> list[ListedRow]:
        """Returns a page of rows and the first row of the next page. Also verifies the rows on either side."""
        connection = self._connections.reader
        prefix = format_row_key(group)
        _read_key_before(connection, prefix + start)
        page: list[ListedRow] = []
        with closing(connection.execute(_KEYS_FROM, (prefix + start,))) as rows:
            for row in rows:
                key, number = _verify_key(row), row[1]
                if not key.startswith(prefix) or len(page) > SCAN_PAGE_ROWS:
                    break
                page.append((key.removeprefix(prefix), int.from_bytes(number) if number else None))
        return page

    def put(self, changes: CommandRows) -> None:
        """Inserts, replaces and deletes rows within the writer's transaction."""
        write_rows, balances = self._connections.write_rows, changes.balances.items()
        write_rows(
            _PUT,
            (
                self._encode(format_row_key(group, name), None, aspects)
                for group, rows in changes.values.items()
                for name, aspects in rows.items()
            ),
        )
        write_rows(_PUT, (self._encode(key, balance, {}) for key, balance in balances if balance))
        write_rows(_DELETE, ((key,) for key, balance in balances if not balance))

    def _encode(self, key: RowKey, number: int | None, aspects: Aspects) -> tuple[object, ...]:
        encoded = b"" if number is None else number.to_bytes(8)  # SQLite's integers are signed.
        key_checksum = crc32(encoded, checksums.name_seed(key))
        packed = self._pack(pack_aspects(aspects)) if aspects else self._packed_empty
        return key, encoded, key_checksum, crc32(packed, key_checksum), packed

    def scrub(self) -> Iterator[bool]:
        """Verifies every row. Yields True between pages, where the caller may write a batch."""
        start = ""
        while True:
            _read_key_before(self._connections.writer, start)
            cursor = self._connections.writer.execute(_ROWS_FROM, (start, SCAN_PAGE_ROWS + 1))
            rows = cursor.fetchall()
            for row in rows:
                start = _verify_key(row)
                _verify_value(row)
            if len(rows) <= SCAN_PAGE_ROWS:
                return
            yield True


def _read_key_before(connection: sqlite3.Connection, key: RowKey) -> RowKey | None:
    """Returns the verified key that precedes `key`. Every search needs this check, unless it finds its one row."""
    rows = connection.execute(_KEY_BEFORE, (key,)).fetchall()
    return _verify_key(rows[0]) if rows else None


def _verify_key(row: tuple[Any, ...]) -> RowKey:
    key, number, key_checksum = row[:3]
    checksums.verify(key, number, checksums.name_seed(key), key_checksum)
    return str(key)


def _verify_value(row: tuple[Any, ...]) -> bytes:
    key, _, key_checksum, checksum, packed = row
    return checksums.verify(key, packed, key_checksum, checksum)
