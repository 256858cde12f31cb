"""`init` selects a supervised etcd by default, and checks it before writing anything."""

from pathlib import Path

import pytest

from controller.config.file import load_config
from controller.config.sections import LogSection
from controller.install import host, log_options
from tests.process.controller.installing import init


@pytest.fixture
def etcd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty executable, which is the only etcd on PATH."""
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "etcd").touch(0o755)
    return tmp_path / "etcd"


def script_for(version: str) -> str:
    return f"#!/bin/sh\necho 'etcd Version: {version}'"


@pytest.mark.parametrize("version", ["3.4.23", "3.5.3", "3.10.0-rc.1"])
def test_a_supervised_etcd_is_the_default(etcd: Path, tmp_path: Path, version: str) -> None:
    etcd.write_text(script_for(version))
    init(tmp_path / "host")
    assert load_config(tmp_path / "host/global.toml").log == LogSection(kind="etcd", etcd_binary=str(etcd))


@pytest.mark.parametrize(
    ("script", "cause"),
    [
        (None, "etcd not found"),
        ("", "cannot run"),
        ("#!/bin/sh\necho wrong platform >&2", "wrong platform"),
        (script_for("3.3.25"), "is etcd 3.3.25"),
        (script_for("3.5.2"), "is etcd 3.5.2"),
    ],
)
def test_an_unusable_etcd_is_reported_with_both_alternatives(
    etcd: Path, tmp_path: Path, script: str | None, cause: str
) -> None:
    if script is None:
        etcd.unlink()
    else:
        etcd.write_text(script)
    message = init(tmp_path / "host", code=1)
    for expected in (cause, "--log sqlite", "--etcd-endpoints"):
        assert expected in message
    assert not (tmp_path / "host").exists()


@pytest.mark.parametrize("options", ["", "--etcd-endpoints=localhost:1 --etcd-ca=etcd"])
def test_a_file_that_the_unit_cannot_see_is_rejected(
    etcd: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str
) -> None:
    hidden = tmp_path / "home"
    hidden.mkdir()
    etcd.write_text(script_for("3.4.23"))
    etcd.symlink_to(etcd.rename(hidden / "etcd"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(host, "is_systemd_managed", lambda _: True)
    monkeypatch.setattr(log_options, "HIDDEN_FROM_UNIT", (hidden,))

    assert f"cannot access {hidden}" in init(tmp_path / "host", *options.split(), code=1)
    assert not (tmp_path / "host").exists()


def test_debians_service_is_mentioned_only_if_enabled(
    etcd: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd.write_text(script_for("3.4.23"))
    monkeypatch.setattr(host, "DEBIAN_ETCD_SERVICE", tmp_path / "etcd.service")
    assert "systemctl disable" not in init(tmp_path / "first")
    host.DEBIAN_ETCD_SERVICE.touch()
    assert "systemctl disable --now etcd" in init(tmp_path / "second")


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        ("--log=sqlite --etcd-endpoints=localhost:1", 2, "cannot be combined with --log sqlite"),
        ("--etcd-prefix=/a", 2, "requires --etcd-endpoints"),
        ("--etcd-endpoints=localhost:1 --etcd-binary=other", 2, "cannot be combined"),
        ("--etcd-endpoints=localhost:1 --etcd-user=a", 2, "must be given together"),
        ("--etcd-endpoints=localhost:1 --etcd-key=/dev/null", 2, "requires --etcd-cert"),
        ("--etcd-endpoints=", 1, "no etcd endpoint"),
        ("--etcd-endpoints=192.0.2.1:2379", 1, "configure the etcd TLS files"),
    ],
)
def test_invalid_options_are_rejected(tmp_path: Path, options: str, code: int, message: str) -> None:
    assert message in init(tmp_path / "host", *options.split(), code=code)
    assert not (tmp_path / "host").exists()
