"""The demo's welcome screen suggests only commands that work on the machine."""

from pathlib import Path

import pytest

from tools.demo.welcome import format_screen
from tools.lab import processes

URL = "http://127.0.0.1:1"


@pytest.fixture(autouse=True)
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only directory in which programs are found."""
    monkeypatch.setattr(processes, "TOOLS", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    return tmp_path


def install(program: Path, output: str = "") -> None:
    program.write_text(f"#!/bin/sh\necho {output}\n")
    program.chmod(0o755)


def test_an_installed_grpcurl_is_suggested_with_the_server_name(programs: Path) -> None:
    install(programs / "grpcurl")

    screen = format_screen(URL, uses_etcd=True)

    assert "grpcurl -servername $SERVER_NAME" in screen
    assert ".tools/bin" not in screen


@pytest.mark.parametrize(
    ("go_version", "advice"),
    [("", "grpcurl/releases"), ("go1.24.9", "grpcurl/releases"), ("go1.25.0", "tools/install.py grpcurl")],
)
def test_a_missing_grpcurl_is_replaced_by_a_way_to_get_it(programs: Path, go_version: str, advice: str) -> None:
    if go_version:
        install(programs / "go", f"go version {go_version} linux/amd64")

    screen = format_screen(URL, uses_etcd=True)

    assert advice in screen
    assert "$ADDR" not in screen
    assert len(screen.splitlines()) < 24


@pytest.mark.parametrize("uses_etcd", [True, False])
def test_a_failover_is_suggested_only_with_etcd(uses_etcd: bool) -> None:
    assert ("demo failover" in format_screen(URL, uses_etcd=uses_etcd)) == uses_etcd
