from pathlib import Path

import pytest

from controller.eventlog.errors import LogCorrupt
from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd.client import Etcd, delete_range, put
from controller.eventlog.etcd_layout import KeyLayout
from controller.eventlog.etcd_log import EtcdLog
from controller.fleet.audit.entries import write_audit
from souverix.v1 import audit_pb2, stream_pb2
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter
from tests.unit.controller.harness import as_caller
from tests.unit.controller.unlinked_federation import run_unlinked_federation

PREFIX = "/audit"


async def test_modified_byte_in_etcd_is_detected(
    tmp_path: Path, etcd_binary: Path, start_process: ProcessStarter
) -> None:
    etcd = EtcdProcess(start_process, etcd_binary, tmp_path / "etcd")
    etcd.start()
    access = EtcdAccess(endpoints=[etcd.endpoint])
    async with run_unlinked_federation(tmp_path) as federation:
        root = await federation.start_root(lambda: EtcdLog(access, PREFIX))
        record = audit_pb2.AuditRecord(principal="user:alice", message="nothing to see here")
        for _ in range(6):
            await root.submit(lambda p: write_audit(p, record, domain="global"))
        client = Etcd(access)
        await client.open()
        key = KeyLayout(PREFIX).commit_key(root.state.next_offset - 3)
        stored = (await client.range(key)).kvs[0].value
        await client.txn([], [put(key, stored.replace(b"to see", b"to sEe"))], [])
        await client.close()

        request = audit_pb2.VerifyAuditRequest()
        steps = [step async for step in root.api.verify_audit(request, as_caller())]

        faults = {s.stream.stream.lane: s.stream.error for s in steps if s.stream.error}
        assert set(faults) == {stream_pb2.LANE_AUDIT, stream_pb2.LANE_UNSPECIFIED}
        assert steps[-1].summary.corrupt_streams == 2


async def test_damaged_or_missing_last_commit_in_etcd_is_detected(
    tmp_path: Path, etcd_binary: Path, start_process: ProcessStarter
) -> None:
    etcd = EtcdProcess(start_process, etcd_binary, tmp_path / "etcd")
    etcd.start()
    access, key = EtcdAccess(endpoints=[etcd.endpoint]), KeyLayout(PREFIX).commit_key(0)
    log, client = EtcdLog(access, PREFIX), Etcd(access)
    head = await log.open(bytes(16))
    lease = await log.campaign("a", 30)
    await log.append(lease.leadership, head, b"one")
    await lease.release()
    await client.open()
    stored = (await client.range(key)).kvs[0].value

    for damage in (put(key, stored.replace(b"one", b"onE")), delete_range(key, b"")):
        await client.txn([], [damage], [])
        with pytest.raises(LogCorrupt, match=r"commit 0.*restore it from a backup"):
            await log.read(0, 100)
    await client.close()
    await log.close()
