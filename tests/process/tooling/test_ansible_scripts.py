"""The Ansible role's shell scripts. tests/release/hosts/test_ansible_region.py runs the whole role."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from controller.features.rotation.reconciler import SPARE_KEY_PREFIX
from controller.pki.key_store import CA_ENTRY, KeyStore
from controller.pki.signing import Ed25519Signer
from controller.scheduling.steady_clock import utc_now
from souverix.trust.errors import KeyUnreadable
from souverix.trust.files import read_ca
from souverix.trust.keys import read_signing_key, read_tls_key

ROLE = Path(__file__).parents[3] / "deploy/ansible/roles/souverix"


def create_keys(directory: Path, domain: str, parent_ca: str = "") -> int:
    """Runs the script and returns its exit code."""
    command = ["sh", str(ROLE / "files/create-keys.sh"), domain, "fleet.example", parent_ca]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return subprocess.call(command, cwd=directory, env={**os.environ, "PATH": path})


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_keys_are_protected_and_never_overwritten(tmp_path: Path) -> None:
    assert create_keys(tmp_path, "global") == 0
    files = files_in(tmp_path)
    private = [path for path, data in files.items() if b"PRIVATE KEY" in data or b"SECRET-KEY" in data]
    assert [stat.S_IMODE(path.stat().st_mode) for path in private] == [0o600] * 5
    for name, read in (("ca-key.pem", read_tls_key), ("root-key.pem", read_signing_key)):
        pem = files[tmp_path / "global/offline" / name]
        read(pem, files[tmp_path / "global.passphrase"].strip())
        with pytest.raises(KeyUnreadable):
            read(pem)

    assert create_keys(tmp_path, "global") != 0
    assert create_keys(tmp_path, "region-a", "missing/ca") != 0
    assert files_in(tmp_path) == files

    assert create_keys(tmp_path, "region-a", "global/ca") == 0
    assert read_ca(tmp_path / "region-a/ca", None, utc_now()).path == ("global", "region-a")


@pytest.mark.parametrize(("entry", "expected_text"), [(CA_ENTRY, "rotated\n"), (f"{SPARE_KEY_PREFIX}1", "")])
def test_ansible_role_detects_the_ca_in_the_key_store(tmp_path: Path, entry: str, expected_text: str) -> None:
    tasks = ROLE / "tasks/preflight.yml"
    script = yaml.safe_load(tasks.read_text())[0]["ansible.builtin.shell"]["cmd"]
    script = script.replace("{{ souverix_data_dir }}", str(tmp_path))
    script = script.replace("{{ souverix_etcd_data_dir }}", str(tmp_path / "etcd"))
    KeyStore(tmp_path).initialize(Ed25519Signer.generate(), {entry: b"pem"})
    result = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)
    assert result.stdout == expected_text
