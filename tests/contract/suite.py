"""The whole log contract, with its fixtures."""

from collections.abc import AsyncIterator

import pytest

from controller.eventlog.port import StoredLog
from tests.contract.archive import ArchiveContract
from tests.contract.log import LogContract
from tests.contract.log_steps import NONCE, NewLog, OpenLog
from tests.contract.records import RecordsContract
from tests.contract.trimming import TrimmingContract


class StoredLogContract(LogContract, RecordsContract, TrimmingContract, ArchiveContract):
    """A subclass provides the fixture `adapter`: a function that creates logs on one empty store."""

    @pytest.fixture
    async def new_log(self, adapter: NewLog) -> AsyncIterator[NewLog]:
        """Creates logs that are not open yet, and closes them when the test ends."""
        logs: list[StoredLog] = []

        def create() -> StoredLog:
            logs.append(adapter())
            return logs[-1]

        yield create
        for log in logs:
            await log.close()

    @pytest.fixture
    def open_log(self, new_log: NewLog) -> OpenLog:
        """Opens logs on one new store."""

        async def open_one() -> StoredLog:
            log = new_log()
            await log.open(NONCE)
            return log

        return open_one
