"""Fills a stopped root's store by copying its nodes. This is the only module that depends on the store's schema.

The copies are not in the event log, so they disappear if the root rebuilds its store.
"""

import sqlite3
from contextlib import closing
from pathlib import Path
from zlib import crc32

import numpy as np

from controller.readmodel.column_checkpoint import CheckpointWriter, load_checkpoint
from controller.readmodel.columns import REFRESHED, NodeColumns
from controller.readmodel.store import checksums
from controller.readmodel.store.column_parts import read_column_parts, write_column_parts
from tools.benchmarks.growth.million.records import NODE_ID_FORMAT

_PLAN_COPIES = """
CREATE TEMP TABLE copies AS
WITH RECURSIVE numbers(n) AS (SELECT :originals UNION ALL SELECT n + 1 FROM numbers WHERE n + 1 < :total),
    originals AS MATERIALIZED (SELECT subjects.id, name, subject FROM subjects JOIN domains ON domains.id = domain)
SELECT (SELECT max(id) FROM subjects) + 1 + n - :originals AS copy, id AS original, printf(:format, n) AS name,
    subject_seed(name, printf(:format, n)) AS seed
FROM numbers CROSS JOIN originals ON subject = printf(:format, n % :originals) WHERE n < :total
"""

#: A node that has a report flips the lowest bit of the seed for its aspects.
_COPY_SUBJECTS = """
INSERT INTO subjects
SELECT copy, domain, name, pinned, mark, seed + 2 * mark + pinned, crc32(link, seed),
    crc32(aspects, seed + 1 - 2 * (seed % 2)), crc32(ifnull(history, x''), seed), link, aspects, history
FROM copies CROSS JOIN subjects ON id = original
"""

_COPY_REPORTS = """
INSERT INTO reports_entries (owner, checksum, data)
SELECT copy, crc32(data, seed), data
FROM copies CROSS JOIN reports_pointers AS pointers ON pointers.owner = original
CROSS JOIN reports_entries ON id = entry;
INSERT INTO reports_pointers SELECT owner, id FROM reports_entries WHERE owner >= (SELECT min(copy) FROM copies);
"""


def copy_nodes(data_dir: Path, originals: int, total: int) -> None:
    """Grows a store from `originals` to `total` nodes. Node `n` is a copy of node `n % originals`."""
    with closing(sqlite3.connect(data_dir / "store.sqlite", isolation_level=None)) as store:
        store.executescript("PRAGMA synchronous = OFF; PRAGMA cache_size = -200000")
        store.create_function("crc32", 2, crc32)
        store.create_function("subject_seed", 2, checksums.subject_seed)
        checksums.track_totals(store)
        store.execute(_PLAN_COPIES, {"originals": originals, "total": total, "format": f"nodes/{NODE_ID_FORMAT}"})
        store.execute(_COPY_SUBJECTS)
        store.executescript(_COPY_REPORTS)
        _copy_rows(store, originals, total)


def _copy_rows(store: sqlite3.Connection, originals: int, total: int) -> None:
    """Replaces the read model's checkpoint with one that includes the copies."""
    saved = load_checkpoint(read_column_parts(store))
    if saved is None or saved.pending or saved.columns.count_stale():
        raise ValueError("the root stopped before its read model was current")
    ids, rows = [NODE_ID_FORMAT % number for number in range(total)], np.arange(total)
    original_rows = saved.columns.ids.find_rows(ids[:originals]).astype(np.int64)
    block, columns = saved.columns.copy_rows(original_rows[rows % originals]), NodeColumns()
    columns.load(total, [block._replace(rows=rows, ids=np.array(ids, "S"))])
    columns.column("unsaved").fill(REFRESHED)
    writer, offset = CheckpointWriter(columns, saved.pending.get), saved.manifest.head.next_offset
    write_column_parts(store, writer.collect_changes(offset, has_unread_nodes=False))
