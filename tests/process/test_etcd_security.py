"""The etcd log over mTLS with password authentication, using test certificates."""

import asyncio
import datetime
import ipaddress
import subprocess
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from controller.config.file import load_config
from controller.eventlog.errors import LogRequestRejected, LogUnavailable
from controller.eventlog.etcd import connection
from controller.eventlog.etcd.access import EtcdAccess, EtcdPassword, TlsFiles
from controller.eventlog.etcd.metrics import read_sizes
from controller.eventlog.etcd_log import EtcdLog
from controller.eventlog.port import CommitAt
from controller.replica.configured_log import open_store
from tests.process.controller.installing import init
from tests.process.etcd_logs import NONCE, PATIENCE_S, PREFIX, TTL_S, follow_until, read_all
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter
from tools.lab.waiting import until

VALID_FOR = datetime.timedelta(hours=1)
PASSWORD = EtcdPassword("controller", "correct-horse-battery-staple")


@dataclass(frozen=True)
class Authority:
    """A certificate authority with its files in one directory."""

    directory: Path
    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate

    @property
    def file(self) -> Path:
        return self.directory / "ca.pem"

    def issue(self, name: str) -> TlsFiles:
        """Issues a leaf certificate for both loopback clients and servers."""
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = (
            _unsigned(name, self.certificate.subject, key)
            .add_extension(
                x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False
            )
            .add_extension(
                x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
                critical=False,
            )
            .sign(self.key, hashes.SHA256())
        )
        files = TlsFiles(self.file, self.directory / f"{name}.pem", self.directory / f"{name}.key")
        assert files.certificate is not None
        assert files.key is not None
        files.certificate.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
        files.key.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        return files


def _unsigned(name: str, issuer: x509.Name | None, key: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer or subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - VALID_FOR)
        .not_valid_after(now + VALID_FOR)
    )


def new_authority(directory: Path) -> Authority:
    directory.mkdir()
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = (
        _unsigned("test authority", None, key)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA256())
    )
    authority = Authority(directory, key, certificate)
    authority.file.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    return authority


@dataclass(frozen=True)
class SecuredEtcd:
    """An etcd that requires certificates from `authority`, and limits the user `controller` to PREFIX."""

    process: EtcdProcess
    authority: Authority

    def log(
        self, *, tls: TlsFiles | None = None, password: EtcdPassword | None = PASSWORD, prefix: str = PREFIX
    ) -> EtcdLog:
        access = EtcdAccess(
            endpoints=[f"https://{self.process.endpoint}"],
            tls=tls or self.authority.issue("replica"),
            password=password,
        )
        return EtcdLog(access, prefix)


@pytest.fixture
def secured_etcd(start_process: ProcessStarter, etcd_binary: Path, etcdctl_binary: Path, tmp_path: Path) -> SecuredEtcd:
    authority = new_authority(tmp_path / "authority")
    server = authority.issue("server")
    process = EtcdProcess(
        start_process,
        etcd_binary,
        tmp_path / "data",
        f"--cert-file={server.certificate}",
        f"--key-file={server.key}",
        f"--trusted-ca-file={authority.file}",
        "--client-cert-auth",
        "--auth-token=simple",
        tls=True,
    )
    process.start()
    _require_login(_etcdctl(etcdctl_binary, process, server))
    return SecuredEtcd(process, authority)


def _etcdctl(binary: Path, etcd: EtcdProcess, tls: TlsFiles) -> Callable[[str], object]:
    def run(command: str) -> object:
        return subprocess.run(
            [
                binary,
                f"--endpoints=https://{etcd.endpoint}",
                f"--cacert={tls.ca_certificate}",
                f"--cert={tls.certificate}",
                f"--key={tls.key}",
                *command.split(" "),
            ],
            env={"ETCDCTL_API": "3"},
            check=True,
            capture_output=True,
            timeout=PATIENCE_S,
        )

    return run


def _require_login(etcdctl: Callable[[str], object]) -> None:
    user = PASSWORD.user
    commands: Iterable[str] = (
        "user add root --new-user-password=root",
        "user grant-role root root",
        f"user add {user} --new-user-password={PASSWORD.password}",
        f"role add {user}",
        f"role grant-permission {user} --prefix=true readwrite {PREFIX}/",
        f"user grant-role {user} {user}",
        "auth enable",
    )
    for command in commands:
        etcdctl(command)


async def test_the_log_works_over_mutual_tls_with_a_password(secured_etcd: SecuredEtcd) -> None:
    log = secured_etcd.log()
    try:
        await log.open(NONCE)
        lease = await log.campaign("a", TTL_S)
        await log.append(lease.leadership, await log.head(), b"one")
        assert await read_all(log) == [(0, b"one")]
        await lease.release()
    finally:
        await log.close()


async def test_sizes_are_read_from_the_metrics_over_mutual_tls(secured_etcd: SecuredEtcd) -> None:
    address, tls = secured_etcd.process.endpoint, secured_etcd.authority.issue("replica")

    sizes = await read_sizes(address, tls)

    assert sizes is not None
    assert 0 < sizes.dbSizeInUse <= sizes.dbSize < sizes.dbSizeQuota
    assert await read_sizes(address, TlsFiles(tls.ca_certificate)) is None


def test_init_configures_an_existing_cluster_and_rejects_a_used_prefix(
    secured_etcd: SecuredEtcd, tmp_path: Path
) -> None:
    tls = secured_etcd.authority.issue("replica")
    (tmp_path / "password").write_text(PASSWORD.password)
    options = (
        f"--etcd-endpoints={secured_etcd.process.endpoint}",
        *(f"--etcd-ca={tls.ca_certificate}", f"--etcd-cert={tls.certificate}", f"--etcd-key={tls.key}"),
        *(f"--etcd-user={PASSWORD.user}", f"--etcd-password-file={tmp_path / 'password'}"),
    )

    async def create_log() -> None:
        async with open_store(load_config(tmp_path / "first/global.toml")) as log:
            await log.open(NONCE)

    denied = init(tmp_path / "first", *options, "--etcd-prefix=/other", code=1)
    assert "cannot use the cluster" in denied
    init(tmp_path / "first", *options, f"--etcd-prefix={PREFIX}")
    asyncio.run(create_log())

    assert "already has a log" in init(tmp_path / "second", *options, f"--etcd-prefix={PREFIX}", code=1)
    assert not (tmp_path / "second").exists()


async def test_invalid_auth_token_is_refreshed_for_requests_and_streams(secured_etcd: SecuredEtcd) -> None:
    log, standby = secured_etcd.log(), secured_etcd.log()
    seen: list[CommitAt] = []
    try:
        await log.open(NONCE)
        await standby.open(NONCE)
        lease = await log.campaign("a", PATIENCE_S)
        following = asyncio.create_task(follow_until(standby, 2, seen))
        head = await log.append(lease.leadership, await log.head(), b"one")
        await until(lambda: len(seen) == 1, "the first commit")
        # Simple tokens live in the server's memory alone.
        secured_etcd.process.kill()
        await asyncio.to_thread(secured_etcd.process.start)
        async with asyncio.timeout(PATIENCE_S):
            await log.append(lease.leadership, head, b"two")
            await following
        assert seen == [(0, b"one"), (1, b"two")]
        assert lease.valid
        await lease.release()
        assert await log.current_leader() is None
    finally:
        await log.close()
        await standby.close()


async def test_wrong_password_is_rejected(secured_etcd: SecuredEtcd) -> None:
    log = secured_etcd.log(password=EtcdPassword(PASSWORD.user, "guess"))
    try:
        with pytest.raises(LogRequestRejected, match="authentication failed for user 'controller'"):
            await log.open(NONCE)
    finally:
        await log.close()


async def test_missing_password_is_reported_with_a_fix(secured_etcd: SecuredEtcd) -> None:
    log = secured_etcd.log(password=None)
    try:
        with pytest.raises(LogRequestRejected):
            await log.open(NONCE)
    finally:
        await log.close()


async def test_access_to_another_users_prefix_is_denied(secured_etcd: SecuredEtcd) -> None:
    log = secured_etcd.log(prefix="/souverix/global")
    try:
        with pytest.raises(LogRequestRejected, match="permission denied"):
            await log.open(NONCE)
    finally:
        await log.close()


async def test_server_with_an_untrusted_ca_is_rejected(
    secured_etcd: SecuredEtcd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "CALL_TIMEOUT_S", 0.5)
    log = secured_etcd.log(tls=new_authority(tmp_path / "stranger").issue("replica"))
    try:
        with pytest.raises(LogUnavailable, match=r"(?i)certificate|handshake|ssl"):
            await log.open(NONCE)
    finally:
        await log.close()


async def test_client_without_a_certificate_is_rejected(
    secured_etcd: SecuredEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "CALL_TIMEOUT_S", 0.5)
    log = secured_etcd.log(tls=TlsFiles(secured_etcd.authority.file))
    try:
        with pytest.raises(LogUnavailable, match="no etcd member is reachable"):
            await log.open(NONCE)
    finally:
        await log.close()
