import gc
import sqlite3
from pathlib import Path

import pytest

from tests.support.leftovers import MAX_KEPT_BYTES, delete_large_files


def test_leaked_connection_reports_where_it_was_opened() -> None:
    sqlite3.connect(":memory:").close()
    forgotten = [sqlite3.connect(":memory:")]
    with pytest.warns(ResourceWarning, match=r"opened by .*test_leftovers\.py"):  # noqa: PT031 either may free it
        forgotten.clear()
        gc.collect()


def test_only_logs_and_small_files_are_retained(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    for name, more_bytes in (("r1.log", 1), ("r1.toml", 0), ("data/log.sqlite", 1)):
        (tmp_path / name).write_bytes(bytes(MAX_KEPT_BYTES + more_bytes))
    delete_large_files(tmp_path)
    assert {file.name for file in tmp_path.rglob("*.*")} == {"r1.log", "r1.toml"}
