"""Tests metadata records stored outside the event log."""

from unittest.mock import patch

from controller.eventlog.errors import LogUnavailable
from controller.replica.durable_record import DurableRecord
from tests.unit.controller.replica.compacting_replica import CompactingReplica, leader

__all__ = ["leader"]


async def test_unchanged_record_is_not_rewritten(leader: CompactingReplica) -> None:
    record = DurableRecord(leader.log, leader.replica.journal(), "webhook/oncall")
    outcomes = [None, LogUnavailable("no answer"), None]
    with patch.object(leader.log, "put_record", side_effect=outcomes) as keep:
        for content in (b"a", b"a", b"b", b"a", b"a"):
            await record.store(content)
    assert [call.args[2] for call in keep.call_args_list] == [b"a", b"b", b"a"]
