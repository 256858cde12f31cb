"""The SQLite log fulfils the log contract."""

from pathlib import Path
from uuid import uuid4

import pytest

from controller.eventlog.sqlite_log import SqliteLog
from tests.contract.log_steps import NewLog
from tests.contract.suite import StoredLogContract


class TestSqliteLog(StoredLogContract):
    @pytest.fixture
    def adapter(self, tmp_path: Path) -> NewLog:
        return lambda: SqliteLog(tmp_path / "log.db", str(uuid4()))
