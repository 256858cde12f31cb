from pathlib import Path

import pytest

from controller.eventlog.etcd.access import EtcdAccess, EtcdPassword, TlsFiles
from controller.eventlog.etcd.errors import EtcdRequestRejected

TLS = TlsFiles(Path("ca.pem"))


@pytest.mark.parametrize(
    ("endpoint", "address"),
    [
        ("127.0.0.1:2379", "127.0.0.1:2379"),
        ("localhost:2379", "localhost:2379"),
        ("http://127.0.0.1:2379/", "127.0.0.1:2379"),
        ("[::1]:2379", "[::1]:2379"),
    ],
)
def test_loopback_needs_no_tls(endpoint: str, address: str) -> None:
    assert EtcdAccess([endpoint]).addresses() == (address,)


def test_remote_endpoint_requires_tls() -> None:
    with pytest.raises(EtcdRequestRejected, match="configure the etcd TLS files"):
        EtcdAccess(["etcd.example:2379"]).addresses()
    assert EtcdAccess(["https://etcd.example:2379"], TLS).addresses() == ("etcd.example:2379",)


@pytest.mark.parametrize(("endpoint", "tls"), [("https://127.0.0.1:2379", None), ("http://127.0.0.1:2379", TLS)])
def test_the_scheme_must_agree_with_the_tls_settings(endpoint: str, tls: TlsFiles | None) -> None:
    with pytest.raises(EtcdRequestRejected, match="use https if TLS files are configured, and http otherwise"):
        EtcdAccess([endpoint], tls).addresses()


@pytest.mark.parametrize("endpoint", ["", "127.0.0.1", "127.0.0.1:", ":2379", "127.0.0.1:etcd"])
def test_endpoint_requires_host_and_port(endpoint: str) -> None:
    with pytest.raises(EtcdRequestRejected, match="expected host:port"):
        EtcdAccess([endpoint]).addresses()


def test_at_least_one_endpoint_is_needed() -> None:
    with pytest.raises(EtcdRequestRejected, match="specify at least one"):
        EtcdAccess([]).addresses()


def test_missing_certificate_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(EtcdRequestRejected, match=r"cannot read .*ca\.pem"):
        TlsFiles(tmp_path / "ca.pem").read()


def test_a_password_is_never_shown() -> None:
    assert "secret" not in repr(EtcdAccess(["127.0.0.1:1"], password=EtcdPassword("user", "secret")))
