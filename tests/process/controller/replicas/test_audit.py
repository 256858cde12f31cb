"""Every write that concerns replicas is audited."""

from pathlib import Path

from controller.app import FEATURES
from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd_log import EtcdLog
from souverix.v1 import replica_pb2
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter
from tests.unit.controller.features.audit.auditor import REPLICA_METHODS, Auditor
from tests.unit.controller.unlinked_federation import run_unlinked_federation


async def test_every_replica_write_has_a_complete_audit_entry(
    tmp_path: Path, etcd_binary: Path, start_process: ProcessStarter
) -> None:
    etcd = EtcdProcess(start_process, etcd_binary, tmp_path / "etcd")
    etcd.start()
    async with run_unlinked_federation(tmp_path) as federation:
        federation.features = FEATURES
        root = await federation.start_root(lambda: EtcdLog(EtcdAccess(endpoints=[etcd.endpoint]), "/audit"))
        await root.log.replicas.put("r2", replica_pb2.Replica(id="r2").SerializeToString())
        check = Auditor(root.stub)
        await check("DeleteReplica", "delete", "r2 ->", replica="r2")
    assert check.checked == REPLICA_METHODS
