"""Startup, supervision and cleanup of the embedded etcd."""

import asyncio
import os
import re
import signal
import ssl
import sys
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from cryptography import x509

from controller.eventlog.embedded_etcd import EmbeddedEtcd, create_certificates
from controller.eventlog.errors import LogRequestRejected, LogUnavailable
from controller.eventlog.etcd import connection
from controller.eventlog.etcd.access import EtcdAccess, TlsFiles
from controller.eventlog.etcd.client import Etcd, put
from controller.eventlog.etcd_log import EtcdLog
from tests.process.etcd_logs import NONCE, PATIENCE_S, PREFIX, TTL_S, read_all
from tests.support.processes.starter import ProcessStarter
from tools.lab.waiting import until

RUN_UNTIL_KILLED = """
import asyncio, pathlib, sys
from controller.eventlog.embedded_etcd import EmbeddedEtcd

async def main():
    async with EmbeddedEtcd(sys.argv[1], pathlib.Path(sys.argv[2])) as etcd:
        print(f"etcd runs as {etcd.pid}.", flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


def is_running(pid: int) -> bool:
    """Returns whether the process is running. A zombie does not count."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError:
        return False
    return state not in {"Z", "X"}


async def test_etcd_restarts_after_a_crash_with_its_data_intact(etcd_binary: Path, tmp_path: Path) -> None:
    async with EmbeddedEtcd(str(etcd_binary), tmp_path / "etcd") as etcd:
        log = EtcdLog(etcd.access, PREFIX)
        try:
            await log.open(NONCE)
            lease = await log.campaign("a", PATIENCE_S)
            head = await log.append(lease.leadership, await log.head(), b"one")
            first_pid = etcd.pid
            assert first_pid is not None
            os.kill(first_pid, signal.SIGKILL)
            async with asyncio.timeout(PATIENCE_S):
                await log.append(lease.leadership, head, b"two")
            assert await read_all(log) == [(0, b"one"), (1, b"two")]
            assert etcd.pid not in {None, first_pid}
        finally:
            await log.close()


async def test_compaction_runs_in_small_batches(etcd_binary: Path, tmp_path: Path) -> None:
    """etcd 3.4.23 and 3.7.5 block writes during each batch, and ignore an option that has another version's name."""
    async with EmbeddedEtcd(str(etcd_binary), tmp_path / "etcd") as etcd, Etcd(etcd.access) as client:
        for _ in range(9):
            reply = await client.txn([], [put(b"key-%d" % number, b"") for number in range(100)])
        await client.compact(reply.header.revision, PATIENCE_S)

        tls_dir = tmp_path / "etcd" / "tls"
        context = ssl.create_default_context(cafile=tls_dir / "ca.pem")
        context.load_cert_chain(tls_dir / "cert.pem", tls_dir / "key.pem")
        context.verify_flags = ssl.VERIFY_DEFAULT
        with closing(HTTPSConnection(etcd.access.addresses()[0], context=context)) as server:
            server.request("GET", "/metrics")
            metrics = server.getresponse().read().decode()

    [batches] = re.findall(r"db_compaction_pause_duration_milliseconds_count (\d+)", metrics)
    assert int(batches) >= 4


async def test_etcd_stops_with_its_parent_and_retains_its_data(etcd_binary: Path, tmp_path: Path) -> None:
    identities = set()
    for commit in (b"one", b"two"):
        async with EmbeddedEtcd(str(etcd_binary), tmp_path / "etcd") as etcd:
            pid = etcd.pid
            assert pid is not None
            log = EtcdLog(etcd.access, PREFIX)
            head = await log.open(NONCE)
            lease = await log.campaign("a", TTL_S)
            await log.append(lease.leadership, head, commit)
            identities.add(log.identity)
            commits = await read_all(log)
            await lease.release()
            await log.close()
        assert not is_running(pid)
    assert commits == [(0, b"one"), (1, b"two")]
    assert len(identities) == 1


@pytest.mark.skipif(sys.platform != "linux", reason="the kernel's parent-death signal is Linux's")
async def test_etcd_exits_when_its_parent_is_killed(
    start_process: ProcessStarter, etcd_binary: Path, tmp_path: Path
) -> None:
    owner = start_process(
        "owner",
        [sys.executable, "-c", RUN_UNTIL_KILLED, etcd_binary, tmp_path / "etcd"],
        cwd=Path(__file__).parent.parent.parent,
    )
    await asyncio.to_thread(owner.wait_for_log, "etcd runs as")
    pid = int(owner.log().rpartition("etcd runs as ")[2].split(".")[0])
    assert is_running(pid)
    owner.kill()
    await until(lambda: not is_running(pid), "the end of etcd")


def test_etcd_certificates_do_not_expire_while_the_controller_runs(tmp_path: Path) -> None:
    create_certificates(tmp_path)
    for name in ("ca.pem", "cert.pem"):
        certificate = x509.load_pem_x509_certificate((tmp_path / name).read_bytes())
        assert certificate.not_valid_after_utc.year == 9999


async def test_missing_binary_is_reported_with_a_fix(tmp_path: Path) -> None:
    with pytest.raises(LogRequestRejected, match=r"no-such-etcd.*Install etcd"):
        await EmbeddedEtcd("no-such-etcd", tmp_path / "etcd").start()


async def test_startup_failure_includes_etcd_output(etcd_binary: Path, tmp_path: Path) -> None:
    (tmp_path / "data").write_text("a file where the directory should be")
    with pytest.raises(LogUnavailable, match="not a directory"):
        await EmbeddedEtcd(str(etcd_binary), tmp_path).start()


async def test_etcd_requires_mtls(etcd_binary: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "CALL_TIMEOUT_S", 0.5)
    async with EmbeddedEtcd(str(etcd_binary), tmp_path / "etcd") as etcd:
        own = etcd.access.tls
        assert own is not None
        assert own.key is not None
        assert own.key.stat().st_mode & 0o777 == 0o600
        for tls in (None, TlsFiles(own.ca_certificate), create_certificates(tmp_path / "others")):
            log = EtcdLog(EtcdAccess(etcd.access.endpoints, tls=tls), PREFIX)
            try:
                with pytest.raises(LogUnavailable):
                    await log.open(NONCE)
            finally:
                await log.close()
