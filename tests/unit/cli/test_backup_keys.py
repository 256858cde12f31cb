"""`backup convert-key`."""

from __future__ import annotations

from pathlib import Path

import pyrage

from souverix.cli.exit_codes import ExitCode
from souverix.formats.backup.keys import format_recipient
from souverix.trust.keys import EncryptionKey, to_pem
from tests.unit.cli.scripted import ctl


async def test_a_converted_key_is_the_same_key_for_age(tmp_path: Path) -> None:
    key, old, new = EncryptionKey.generate(), tmp_path / "key.pem", tmp_path / "key.txt"
    old.write_bytes(to_pem(key))
    ran = await ctl("backup", "convert-key", str(old), "--out", str(new))
    assert ran.exit_code == ExitCode.OK
    identity = pyrage.x25519.Identity.from_str(new.read_text().splitlines()[-1])
    recipient = format_recipient(key.public_key().public_bytes_raw())
    assert str(identity.to_public()) == ran.out.strip() == recipient
    assert not new.stat().st_mode & 0o077
