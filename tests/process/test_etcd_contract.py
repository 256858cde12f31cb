"""The etcd log fulfils the log contract."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd_log import EtcdLog
from tests.contract.log_steps import NewLog
from tests.contract.suite import StoredLogContract
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter


@pytest.fixture(scope="module")
def shared_etcd(etcd_binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdProcess]:
    """One etcd for all tests that do not disturb it. Each uses its own prefix."""
    directory = tmp_path_factory.mktemp("shared-etcd")
    starter = ProcessStarter(directory)
    etcd = EtcdProcess(starter, etcd_binary, directory / "data")
    etcd.start()
    yield etcd
    starter.stop_all()


class TestEtcdLog(StoredLogContract):
    @pytest.fixture
    def adapter(self, shared_etcd: EtcdProcess) -> NewLog:
        prefix = f"/contract/{uuid4()}"
        # Only a supervised etcd reclaims disk space.
        return lambda: EtcdLog(EtcdAccess([shared_etcd.endpoint]), prefix, own_directory=shared_etcd.data)
