"""The saved vulnerability items survive disk errors."""

import sqlite3
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from controller.features.advisories.fixes.item_store import ItemStore
from controller.features.advisories.fixes.selection import AffectedNodes
from controller.features.advisories.osv.severity import SeverityRating
from controller.readmodel.ids import IdIndex

PAGE_BYTES = 4096


@pytest.fixture
def ids() -> IdIndex:
    index = IdIndex()
    index.add("n1")
    return index


def items_in(*domains: str) -> list[AffectedNodes]:
    rows = np.zeros(1, np.int64)
    return [
        AffectedNodes(domain, "CVE-2099-0001", "web", SeverityRating(), rows, frozenset(), frozenset())
        for domain in domains
    ]


async def load_domains(store: ItemStore, ids: IdIndex) -> list[str]:
    return sorted(item.domain for item in await store.load(ids))


async def test_a_temporary_read_error_does_not_discard_the_items(tmp_path: Path, ids: IdIndex) -> None:
    await ItemStore(tmp_path).save(items_in("a"), ids)
    store, error = ItemStore(tmp_path), sqlite3.OperationalError("unable to open database file")
    error.sqlite_errorcode = sqlite3.SQLITE_CANTOPEN

    with patch("sqlite3.connect", side_effect=error), pytest.raises(sqlite3.OperationalError):
        await store.load(ids)

    assert await load_domains(store, ids) == ["a"]


async def test_a_database_whose_corruption_only_a_write_reveals_is_replaced(tmp_path: Path, ids: IdIndex) -> None:
    await ItemStore(tmp_path).save(items_in("a"), ids)
    with (tmp_path / "vulnerability-items.sqlite").open("r+b") as file:
        file.seek(2 * PAGE_BYTES)  # The index of the primary key.
        file.write(bytes(PAGE_BYTES))
    store = ItemStore(tmp_path)
    assert await load_domains(store, ids) == ["a"]

    await store.save(items_in("a", "b"), ids)

    assert await load_domains(ItemStore(tmp_path), ids) == ["a", "b"]
