"""The attention queue says so if the size of the log's store cannot be read."""

from unittest.mock import AsyncMock

import pytest

from controller.eventlog.errors import LogRequestRejected
from controller.eventlog.sqlite_log import SqliteLog
from tests.fleet.fleet import Fleet


def test_an_unreadable_size_is_reported_until_it_can_be_read(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    def list_messages() -> list[str]:
        fleet.advance(seconds=90)
        return [item.cause for item in fleet.root.attention("DISK_FULL") if item.resource.endswith("/etcd")]

    with monkeypatch.context() as patch:
        # The fleet has no etcd, whose store raises this error if it may read neither the status nor the metrics.
        patch.setattr(SqliteLog, "space", AsyncMock(side_effect=LogRequestRejected("permission denied")))
        [message] = list_messages()

    assert "the size of the etcd database is unknown" in message
    assert not list_messages()
