"""The etcd log fulfils the log contract."""

from pathlib import Path

import pytest

from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd_log import EtcdLog
from tests.contract.log_steps import NewLog
from tests.contract.suite import StoredLogContract
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter


class TestEtcdLog(StoredLogContract):
    @pytest.fixture
    def adapter(self, start_process: ProcessStarter, etcd_binary: Path, tmp_path: Path) -> NewLog:
        # Each test has its own etcd, because disk usage and compaction apply to the whole member, not to a prefix.
        etcd = EtcdProcess(start_process, etcd_binary, tmp_path / "data")
        etcd.start()
        # Only a supervised etcd reclaims disk space.
        return lambda: EtcdLog(EtcdAccess([etcd.endpoint]), "/contract", own_directory=etcd.data)
