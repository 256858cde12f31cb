"""Detects damage in the store file, which SQLite itself does not checksum.

Every value has a CRC-32 that is seeded with the value's key, and is verified whenever the value is read. This detects
damaged values and keys, and an index that leads to the wrong row.

A lost row, or a page from an earlier transaction, has no invalid checksum. The `totals` table therefore holds a sum
over the rows of each table, which is verified at startup. Triggers subtract the old row and add the new one, so a write
cannot hide earlier damage.
"""

import sqlite3
from collections.abc import Iterable, Sequence
from zlib import crc32

from google.protobuf.message import DecodeError

from federation.errors import CorruptStore
from federation.storage.checkpoint import INDEX_PAGE_PREFIX

#: The errors that reading a damaged file can raise. Damage can change a column's type, or refer to a missing row.
CORRUPTION_ERRORS = (CorruptStore, DecodeError, sqlite3.Error, KeyError, TypeError, ValueError)

_POINTER_TERM = "({row}.owner + 1000003) * ({row}.entry % 2147483647 + 1000003) % 2147483647"

#: A row's contribution to its table's total. Index pages need none: they never change, and are read by name.
_TERMS = {
    "meta": "{row}.checksum",
    "parts": f"{{row}}.checksum * ({{row}}.name NOT GLOB '{INDEX_PAGE_PREFIX}*')",
    "commands": "{row}.checksum",
    # The key checksum includes up to 58 bits of flags. It is reduced modulo a prime, so that the sum cannot overflow.
    "subjects": "{row}.pinned + {row}.key_checksum % 8589934583 + {row}.aspects_checksum + {row}.history_checksum",
    "reports_pointers": _POINTER_TERM,
    "column_parts": "{row}.checksum",
}

#: A subject's contribution to the total, for a caller that scans the table anyway.
SUBJECT_TERM = _TERMS["subjects"].format(row="subjects")

#: The tables that `verify_subject_totals` scans in addition to `subjects`.
SUBJECT_DETAIL_TABLES = ("commands", "reports_pointers", "column_parts")

TOTALS_SCHEMA = f"CREATE TABLE totals ({', '.join(f'{table} INTEGER DEFAULT 0' for table in _TERMS)}) STRICT;"


def track_totals(connection: sqlite3.Connection) -> None:
    """Makes this connection's writes update the totals. `INSERT OR REPLACE` bypasses the triggers; use an upsert."""
    for table, term in _TERMS.items():
        added, removed = f"+ ({term.format(row='new')})", f"- ({term.format(row='old')})"
        for event, change in (("INSERT", added), ("DELETE", removed), ("UPDATE", added + removed)):
            connection.execute(
                f"CREATE TEMP TRIGGER IF NOT EXISTS {table}_{event} AFTER {event} ON main.{table}"  # noqa: S608 constants
                f" BEGIN UPDATE totals SET {table} = {table} {change}; END"
            )


def verify_subject_totals(connection: sqlite3.Connection) -> None:
    """Raises `CorruptStore` if a subject, command, report or column part is missing or outdated. Runs in SQLite."""
    verify_totals(connection, "subjects", *SUBJECT_DETAIL_TABLES)


def verify_totals(connection: sqlite3.Connection, *tables: str) -> None:
    """Scans the tables, and raises `CorruptStore` if a row is missing or outdated."""
    for table in tables:
        term = _TERMS[table].format(row=table)
        [(total,)] = connection.execute(f"SELECT ifnull(sum({term}), 0) FROM {table}")  # noqa: S608 constants
        verify_total(connection, table, total)


def verify_named_rows(
    connection: sqlite3.Connection, table: str, rows: Iterable[tuple[str, int, bytes]]
) -> dict[str, bytes]:
    """Returns the values of a table's (name, checksum, value) rows. Raises `CorruptStore` unless all are intact."""
    values, checksums = {}, {}
    for name, checksum, value in rows:
        values[name], checksums[name] = verify(name, value, name_seed(name), checksum), checksum
    verify_total(connection, table, sum(checksums.values()))
    return values


def read_meta(connection: sqlite3.Connection) -> dict[str, bytes]:
    """Returns the verified contents of the `meta` table."""
    rows = connection.execute("SELECT name, checksum, value FROM meta").fetchall()
    return verify_named_rows(connection, "meta", rows)


def put_meta(connection: sqlite3.Connection, name: str, value: bytes) -> None:
    """Stores a value and its checksum in the `meta` table."""
    connection.execute(
        "INSERT INTO meta VALUES (?, ?, ?)"
        " ON CONFLICT DO UPDATE SET checksum = excluded.checksum, value = excluded.value",
        (name, crc32(value, name_seed(name)), value),
    )


def verify_total(connection: sqlite3.Connection, table: str, total: int) -> None:
    """Raises `CorruptStore` unless `total` is the recorded sum over a table's rows."""
    if connection.execute(f"SELECT {table} FROM totals").fetchall() != [(total,)]:  # noqa: S608 constants
        raise CorruptStore(f"table {table} has missing or outdated rows")


def name_seed(name: str) -> int:
    """Returns the checksum seed for a value that is stored under `name`."""
    return crc32(bytes(name, "utf-8"))


def subject_seed(domain: str, subject: str) -> int:
    """Returns the checksum seed for a subject's values."""
    return crc32(f"{domain} {subject}".encode())


def subject_seeds(domains: Iterable[str], subjects: Iterable[str]) -> list[int]:
    """Like `subject_seed` for whole columns, without running Python code for each row."""
    return list(map(crc32, map(str.encode, map(" ".join, zip(domains, subjects, strict=True)))))


def verify(name: str, value: bytes, seed: int, checksum: int) -> bytes:
    """Returns `value`. Raises `CorruptStore` if it does not match its checksum."""
    if crc32(value, seed) != checksum:
        raise CorruptStore(f"checksum mismatch in {name}")
    return value


def verify_column(name: str, values: Iterable[bytes], seeds: Iterable[int], checksums: Sequence[int]) -> None:
    """Like `verify` for whole columns, without running Python code for each row. Raises `CorruptStore`."""
    if tuple(map(crc32, values, seeds, strict=False)) != tuple(checksums):
        raise CorruptStore(f"checksum mismatch in the stored {name}")
