"""Conformance tests for the small records that a leader persists for its successors."""

import pytest

from controller.eventlog.errors import Fenced
from tests.contract.log_steps import TTL_S, OpenLog


class RecordsContract:
    async def test_record_can_be_read_by_other_replicas_and_overwritten(self, open_log: OpenLog) -> None:
        log, standby = await open_log(), await open_log()
        lease = await log.campaign("a", TTL_S)
        assert await standby.get_record("audit") == b""
        await log.put_record(lease.leadership, "audit", b"10")
        await log.put_record(lease.leadership, "webhook", b"\x00\xff")
        await log.put_record(lease.leadership, "audit", b"11")
        assert (await standby.get_record("audit"), await standby.get_record("webhook")) == (b"11", b"\x00\xff")

    async def test_former_leader_cannot_overwrite_a_record(self, open_log: OpenLog) -> None:
        log, successor = await open_log(), await open_log()
        former = await log.campaign("a", TTL_S)
        await former.release()
        lease = await successor.campaign("b", TTL_S)
        await successor.put_record(lease.leadership, "audit", b"new")
        with pytest.raises(Fenced):
            await log.put_record(former.leadership, "audit", b"old")
        assert await log.get_record("audit") == b"new"
