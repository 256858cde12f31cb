"""Standard tools can read backup files."""

import shutil
import subprocess
from pathlib import Path

import pytest

from souverix.formats.backup.keys import format_key_file, parse_recipient, read_key
from tests.unit.formats.sample_backups import ENCRYPTED, KEY, MEMBERS, PLAIN, read_backup


def test_standard_tools_can_open_and_verify_an_unencrypted_backup(tmp_path: Path) -> None:
    subprocess.run(["tar", "--extract", "--directory", tmp_path], input=PLAIN, check=True)
    assert (tmp_path / "files/configuration").read_bytes() == b"[controller]"
    subprocess.run(["sha256sum", "--check", "--quiet", "SHA256SUMS"], cwd=tmp_path, check=True)


@pytest.mark.skipif(shutil.which("age") is None, reason="needs the program age")
def test_backup_encryption_interoperates_with_age(tmp_path: Path) -> None:
    def run(*command: str | Path, data: bytes = b"") -> bytes:
        return subprocess.run(command, input=data, check=True, capture_output=True).stdout

    (tmp_path / "ours").write_bytes(format_key_file(KEY))
    assert run("age", "--decrypt", "--identity", tmp_path / "ours", data=ENCRYPTED) == PLAIN

    run("age-keygen", "--output", tmp_path / "theirs")
    key = read_key((tmp_path / "theirs").read_bytes())
    recipient = run("age-keygen", "-y", tmp_path / "theirs").decode().strip()
    assert parse_recipient(recipient) == key.public_key().public_bytes_raw()
    assert read_backup(run("age", "--recipient", recipient, data=PLAIN), key) == MEMBERS
