"""Remembers across restarts which nodes had a vulnerability before their exposure became unknown.

The current state does not show this: a node whose release has no SBOM looks the same whatever it ran before.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection
from pathlib import Path
from typing import Any

import numpy as np

from controller.features.advisories.fixes.selection import AffectedNodes
from controller.features.advisories.osv.severity import SeverityLevel, SeverityRating
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.purls import Package
from controller.readmodel.columns import NodeColumns
from souverix.files import write_durably


class UnknownNodesFile:
    """A file in the replica's data directory. Like the SBOM index, it is discarded if it cannot be parsed."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / "unknown-exposures.json"
        self._saved_rows: dict[tuple[str, str], bytes] = {}

    async def load(self, columns: NodeColumns) -> list[AffectedNodes]:
        """Returns the saved items, without the nodes that are not in `columns`. Raises `OSError`."""
        items = []
        try:
            for entry in await asyncio.to_thread(lambda: json.loads(self._path.read_bytes())):
                items.append(_decode(entry, columns))
                await asyncio.sleep(0)
        except (FileNotFoundError, ValueError, TypeError, KeyError):
            return []
        self._saved_rows = _index_rows(items)
        return items

    async def save(self, items: Collection[AffectedNodes], columns: NodeColumns) -> None:
        """Replaces the saved items if their nodes have changed. Raises `OSError`."""
        if (rows := _index_rows(items)) == self._saved_rows:
            return
        entries = []
        for item in items:
            entries.append(_encode(item, columns))
            await asyncio.sleep(0)
        await asyncio.to_thread(lambda: write_durably(self._path, json.dumps(entries).encode()))
        self._saved_rows = rows


def _index_rows(items: Collection[AffectedNodes]) -> dict[tuple[str, str], bytes]:
    return {(item.domain, item.subject): item.rows.tobytes() for item in items}


def _encode(item: AffectedNodes, columns: NodeColumns) -> dict[str, Any]:
    return {
        "domain": item.domain,
        "vulnerability": item.vulnerability,
        "component": item.component,
        "severity": item.severity.level.name,
        "score": item.severity.score,
        "nodes": columns.ids.column(item.rows).astype(str).tolist(),
        "versions": sorted(item.versions),
        "packages": sorted(item.packages),
    }


def _decode(entry: dict[str, Any], columns: NodeColumns) -> AffectedNodes:
    return AffectedNodes(
        entry["domain"],
        entry["vulnerability"],
        entry["component"],
        SeverityRating(SeverityLevel[entry["severity"]], entry["score"]),
        columns.ids.find_rows(entry["nodes"]).astype(np.int64),
        frozenset(entry["versions"]),
        frozenset((SbomComponent(Package(*package), *fields), fix) for (package, *fields), fix in entry["packages"]),
        is_known=False,
    )
