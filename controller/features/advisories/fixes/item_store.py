"""Remembers the nodes of each unresolved vulnerability item across restarts.

The current state does not show them: a node whose release has no SBOM looks the same whatever it ran before. Affected
nodes are saved too, because their exposure can become unknown while the replica is stopped.

A domain's items mostly share their nodes, so each domain has one record with its node IDs and a bitmap per item.
"""

import asyncio
import base64
import hashlib
import json
import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from controller.eventlog.disk import primary_code
from controller.features.advisories.fixes.selection import AffectedNodes
from controller.features.advisories.matching.postings import IntArray
from controller.features.advisories.osv.severity import SeverityLevel, SeverityRating
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.purls import Package
from controller.readmodel.ids import IdIndex
from controller.scheduling.sliced_scan import NAMES_PER_SLICE

_SCHEMA_SQL: Final = "CREATE TABLE IF NOT EXISTS items (domain TEXT PRIMARY KEY, record TEXT NOT NULL)"

#: The errors that a retry cannot fix. `SQLITE_ERROR` includes a missing table and invalid text.
_CORRUPTION_CODES: Final = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR})

#: Stands for a saved node that the node table does not contain.
_NO_ROW: Final = -1


class ItemStore:
    """A database in the replica's data directory. Like the SBOM index, it is discarded if it cannot be parsed."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / "vulnerability-items.sqlite"
        #: Identifies the items and nodes in each domain's record. A record from before the restart has an empty digest.
        self._digests: dict[str, bytes] = {}

    async def load(self, ids: IdIndex) -> list[AffectedNodes]:
        """Returns the saved items, without the nodes that are not in `ids`. Raises `OSError` or `sqlite3.Error`."""
        records = await asyncio.to_thread(self._read_records)
        self._digests = dict.fromkeys(records, b"")
        items = []
        try:
            for record in records.values():
                content = await asyncio.to_thread(json.loads, record)
                rows = await _find_rows(ids, content["nodes"])
                for entry in content["items"]:
                    bitmap = np.frombuffer(base64.b64decode(entry["members"]), np.uint8)
                    items.append(_decode(entry, rows[np.flatnonzero(np.unpackbits(bitmap))]))
        except ValueError, TypeError, KeyError, IndexError:
            pass
        return items

    async def save(self, items: Iterable[AffectedNodes], ids: IdIndex) -> None:
        """Rewrites the domains whose items have changed. `items` is consumed in a worker thread.

        Raises `OSError` or `sqlite3.Error`.
        """
        await asyncio.to_thread(self._write_records, items, ids.column(slice(None)))

    def _connect(self) -> closing[sqlite3.Connection]:
        return closing(sqlite3.connect(self._path))

    def _read_records(self) -> dict[str, str]:
        if not self._path.exists():
            return {}
        try:
            with self._connect() as db:
                return dict(db.execute("SELECT domain, record FROM items"))
        except sqlite3.DatabaseError as error:
            self._discard_if_corrupt(error)
            return {}

    def _discard_if_corrupt(self, error: sqlite3.DatabaseError) -> None:
        """Deletes the database if `error` shows that it is corrupt, and otherwise raises `error`."""
        if primary_code(error) not in _CORRUPTION_CODES:
            raise error
        self._path.unlink(missing_ok=True)
        self._digests = {}

    def _write_records(self, items: Iterable[AffectedNodes], ids: npt.NDArray[np.bytes_]) -> None:
        by_domain = defaultdict(list)
        for item in items:
            by_domain[item.domain].append(item)
        try:
            self._write_changes(by_domain, ids)
        except sqlite3.DatabaseError as error:
            self._discard_if_corrupt(error)
            self._write_changes(by_domain, ids)

    def _write_changes(self, by_domain: Mapping[str, Sequence[AffectedNodes]], ids: npt.NDArray[np.bytes_]) -> None:
        digests = {domain: _digest(domain_items) for domain, domain_items in by_domain.items()}
        if digests == self._digests:
            return
        with self._connect() as db, db:
            db.execute(_SCHEMA_SQL)
            for domain in self._digests.keys() - digests.keys():
                db.execute("DELETE FROM items WHERE domain = ?", (domain,))
            for domain, _ in digests.items() - self._digests.items():
                db.execute("REPLACE INTO items VALUES (?, ?)", (domain, _encode_record(by_domain[domain], ids)))
        self._digests = digests


async def _find_rows(ids: IdIndex, node_ids: Sequence[str]) -> IntArray:
    """Returns the row of each node, or `_NO_ROW`."""
    rows = np.empty(len(node_ids), np.int64)
    for start in range(0, len(node_ids), NAMES_PER_SLICE):
        batch = node_ids[start : start + NAMES_PER_SLICE]
        found_rows = ids.find_rows(batch).astype(np.int64)
        rows_by_id = dict(zip(ids.column(found_rows).astype(str).tolist(), found_rows.tolist(), strict=True))
        rows[start : start + len(batch)] = [rows_by_id.get(node_id, _NO_ROW) for node_id in batch]
        await asyncio.sleep(0)
    return rows


def _digest(items: Iterable[AffectedNodes]) -> bytes:
    digest = hashlib.sha256()
    for item in sorted(items, key=lambda item: item.subject):
        digest.update(repr((item.subject, item.severity, sorted(item.packages), len(item.rows))).encode())
        digest.update(item.rows.tobytes())
    return digest.digest()


def _encode_record(items: Sequence[AffectedNodes], ids: npt.NDArray[np.bytes_]) -> str:
    rows = np.unique(np.concatenate([item.rows for item in items]))
    entries = [
        {
            "domain": item.domain,
            "vulnerability": item.vulnerability,
            "component": item.component,
            "severity": item.severity.level.name,
            "score": item.severity.score,
            "members": base64.b64encode(np.packbits(np.isin(rows, item.rows)).tobytes()).decode(),
            "versions": sorted(item.versions),
            "packages": sorted(item.packages),
        }
        for item in items
    ]
    return json.dumps({"nodes": ids[rows].astype(str).tolist(), "items": entries})


def _decode(entry: dict[str, Any], rows: IntArray) -> AffectedNodes:
    return AffectedNodes(
        entry["domain"],
        entry["vulnerability"],
        entry["component"],
        SeverityRating(SeverityLevel[entry["severity"]], entry["score"]),
        rows[rows != _NO_ROW],
        frozenset(entry["versions"]),
        frozenset((SbomComponent(Package(*package), *fields), fix) for (package, *fields), fix in entry["packages"]),
        is_known=False,
    )
