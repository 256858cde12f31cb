"""The restore contract on SQLite, whose backup API can replace a database under open connections."""

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from controller.eventlog.sqlite_log import SqliteLog
from tests.contract.restore import RestoreContract

pytestmark = pytest.mark.usefixtures("clock")


class SqliteStore:
    def __init__(self, directory: Path) -> None:
        self._file = directory / "log.sqlite"

    def new_log(self) -> SqliteLog:
        return SqliteLog(self._file, "test")

    async def save(self, name: str) -> None:
        await asyncio.to_thread(copy_database, self._file, self._file.with_stem(name))

    async def restore(self, name: str) -> None:
        await asyncio.to_thread(copy_database, self._file.with_stem(name), self._file)


def copy_database(source: Path, target: Path) -> None:
    with closing(sqlite3.connect(source)) as reader, closing(sqlite3.connect(target)) as writer:
        reader.backup(writer)


class TestSqliteRestore(RestoreContract):
    @pytest.fixture
    def store(self, tmp_path: Path) -> SqliteStore:
        return SqliteStore(tmp_path)
