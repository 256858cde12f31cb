"""`tools/install.py` installs only an etcd that controllers accept, and does not compile it."""

import contextlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from controller.eventlog.errors import LogRequestRejected
from controller.eventlog.etcd.executable import find_etcd
from tools import install


def install_etcd(clone: Path, **scripts: str) -> None:
    """Runs a copy of the installer in `clone`, with only the given shell scripts on PATH."""
    for name, script in scripts.items():
        (clone / name).write_text(f"#!/bin/sh\n{script}\n")
        (clone / name).chmod(0o755)
    (clone / "tools").mkdir()
    installer = shutil.copy(install.__file__, clone / "tools")
    subprocess.run([sys.executable, installer, "etcd"], env={"PATH": clone}, check=True)


@pytest.mark.parametrize(
    ("version", "supported"),
    [("3.3.25", False), ("3.4.23", True), ("3.5.0", False), ("3.5.2", False), ("3.5.21", True)],
)
def test_the_installer_and_the_controller_accept_the_same_versions(
    version: str, supported: bool, tmp_path: Path
) -> None:
    install_etcd(tmp_path, etcd=f"echo etcd Version: {version}")

    assert (tmp_path / ".tools/bin/etcd").exists() == supported
    with contextlib.nullcontext() if supported else pytest.raises(LogRequestRejected):
        find_etcd(str(tmp_path / "etcd"))


def test_etcd_is_not_compiled_when_no_binary_is_available(tmp_path: Path) -> None:
    install_etcd(tmp_path, go=': > "$0.called"')

    assert not (tmp_path / "go.called").exists()
