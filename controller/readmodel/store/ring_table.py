"""Stores frequently replaced values in SQLite with little write amplification.

SQLite writes every modified page twice: to the WAL, and later to the database. Nodes report in random order, so an
update in place costs two whole pages per report. A ring table appends new values instead, so that a batch fills
consecutive pages. Only a narrow table of pointers, with about 700 subjects per page, is updated in place.

Space is reclaimed from the oldest end, as in a log-structured file system. Values that are still current are appended
again, and the rest are deleted.
"""

from collections.abc import Iterable, Sequence
from zlib import crc32

from controller.readmodel.store.compression import ColumnCodec
from controller.readmodel.store.connections import StoreConnections

#: Entries per current value above which space is reclaimed. With random updates, 6% of the oldest entries are then
#: still current and must be copied.
ENTRIES_PER_VALUE = 3

#: Maximum entries reclaimed per appended value, which keeps the work proportional to the batch.
RECLAIMED_PER_APPEND = 4

_SCHEMA = """
CREATE TABLE {name}_entries (
    id INTEGER PRIMARY KEY, owner INTEGER NOT NULL, checksum INTEGER NOT NULL, data BLOB NOT NULL
) STRICT;
CREATE TABLE {name}_pointers (owner INTEGER PRIMARY KEY, entry INTEGER NOT NULL) STRICT;
"""

_JOIN = """
LEFT JOIN {name}_pointers ON {name}_pointers.owner = subjects.id LEFT JOIN {name}_entries ON {name}_entries.id = entry
"""

_MEASURE = """
SELECT (SELECT ifnull(min(id), 0) FROM {name}_entries), (SELECT ifnull(max(id), 0) FROM {name}_entries),
    (SELECT count(*) FROM {name}_pointers)
"""

_COPY_CURRENT = """
INSERT INTO {name}_entries (owner, checksum, data)
SELECT owner, checksum, data FROM {name}_entries CROSS JOIN {name}_pointers USING (owner) WHERE id < ? AND entry = id
"""

_APPEND = """
INSERT INTO {name}_entries (owner, checksum, data)
SELECT id, column3, column4 FROM (VALUES {{rows}})
JOIN subjects ON domain = column1 AND subject = column2 WHERE NOT pinned
"""

_UPDATE_POINTERS = """
INSERT INTO {name}_pointers SELECT owner, id FROM {name}_entries WHERE id > ? ORDER BY id
ON CONFLICT DO UPDATE SET entry = excluded.entry
"""

_DROP_POINTERS = """
DELETE FROM {name}_pointers WHERE owner IN
    (SELECT id FROM (VALUES {{rows}}) JOIN subjects ON domain = column1 AND subject = column2)
"""


class RingTable:
    """Holds at most one value for each unpinned row of `subjects`. Call its methods within a transaction.

    To read the current values, add `join` to a query of `subjects`, verify `checksum`, and decompress `data` with
    `codec`.
    """

    def __init__(self, name: str, connections: StoreConnections) -> None:
        self.schema = _SCHEMA.format(name=name)
        self.join = _JOIN.format(name=name)
        self.codec = ColumnCodec(f"{name}_dictionary")
        self._name = name
        self._connections = connections

    def put(self, values: Sequence[tuple[int, str, int, bytes]]) -> int:
        """Stores (domain row ID, subject, checksum seed, value) tuples, and returns how many were stored.

        Unknown and pinned subjects are ignored.
        """
        if not values:
            return 0
        self.codec.train(self._connections.writer, (data for _, _, _, data in values))
        [(first_id, last_id, value_count)] = self._execute(_MEASURE)
        excess = last_id - first_id + len(values) - ENTRIES_PER_VALUE * value_count
        if excess > 0:
            # Reclaim first, so that the new values reuse the freed pages, which SQLite writes in any case. The last
            # entry is retained, because an empty table would restart its IDs.
            end_id = min(first_id + min(excess, RECLAIMED_PER_APPEND * len(values)), last_id)
            self._execute(_COPY_CURRENT, end_id)
            self._execute("DELETE FROM {name}_entries WHERE id < ?", end_id)
        pack = self.codec.writer.pack
        rows = ((domain, subject, crc32(packed := pack(data), seed), packed) for domain, subject, seed, data in values)
        stored_count = self._connections.write_rows(_APPEND.format(name=self._name), rows)
        self._execute(_UPDATE_POINTERS, last_id)
        return stored_count

    def drop(self, subjects: Iterable[tuple[int, str]]) -> None:
        """Removes the values of the given (domain row ID, subject) pairs."""
        self._connections.write_rows(_DROP_POINTERS.format(name=self._name), subjects)

    def _execute(self, statement: str, *parameters: int) -> list[tuple[int, ...]]:
        return self._connections.writer.execute(statement.format(name=self._name), parameters).fetchall()
