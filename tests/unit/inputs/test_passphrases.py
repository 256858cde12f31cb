"""A passphrase file opens the keys that it opened in release 0.1.0, and new keys get the passphrase that users see."""

from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from souverix.cli.commands.trust.ca_files import load_ca, read_passphrase_file
from souverix.cli.commands.trust.key_files import load_private_key
from souverix.cli.exit_codes import ExitCode
from souverix.trust.ca import new_root
from souverix.trust.errors import KeyUnreadable
from souverix.trust.files import CA_KEY_FILE, ReloadedCa, write_ca
from souverix.trust.keys import new_tls_key, read_tls_key, to_pem
from tests.unit.cli.scripted import ctl

PASSPHRASE = " correct hørse "

FILES = [
    *(
        f"{PASSPHRASE}{end}".encode(encoding)
        for encoding in ("utf-8", "utf-8-sig")
        for end in ("", "\n", "\r", "\r\n", "\r\r\n", "\r\nsecond line\r\n")
    ),
    f"{PASSPHRASE}\r\n".encode("utf-16"),
    f"{PASSPHRASE}\r\n".encode("cp1252"),
    "\ufeffonly eleven\n".encode(),
]


@pytest.mark.parametrize("content", FILES)
@pytest.mark.parametrize("stripped", [b"\r", b""], ids=["as the commands read it", "as the controller read it"])
def test_a_file_opens_the_key_that_it_opened_in_0_1_0(tmp_path: Path, content: bytes, stripped: bytes) -> None:
    file, now = tmp_path / "passphrase", datetime.now(UTC)
    file.write_bytes(content)
    ca = new_root(new_tls_key(), "fleet.example", "global", now)
    write_ca(tmp_path, ca.certificates, to_pem(ca.key, content.split(b"\n")[0].rstrip(stripped)))

    keys = (
        ReloadedCa(tmp_path, file, lambda pem, passphrase, _: read_tls_key(pem, passphrase)).current(now).key,
        load_ca(tmp_path, read_passphrase_file(str(file))).key,
        load_private_key(str(tmp_path / CA_KEY_FILE), read_passphrase_file(str(file))),
    )

    assert all(key.public_key() == ca.key.public_key() for key in keys)


async def test_a_new_key_has_the_passphrase_that_a_user_would_type(tmp_path: Path) -> None:
    file, key_file = tmp_path / "passphrase", tmp_path / "root" / CA_KEY_FILE
    init = ("pki", "init", "--trust-domain", "a.example", "--passphrase-file", str(file), "--out", str(key_file.parent))
    file.write_bytes(f"{PASSPHRASE}\r\n".encode("utf-16"))
    result = await ctl(*init)
    assert (result.exit_code, "UTF-16" in result.err) == (ExitCode.USAGE, True)

    file.write_bytes(f"{PASSPHRASE}\r\n".encode("utf-8-sig"))
    await ctl(*init)

    assert load_pem_private_key(key_file.read_bytes(), PASSPHRASE.encode())
    with pytest.raises(KeyUnreadable, match="UTF-16"):
        read_tls_key(key_file.read_bytes(), PASSPHRASE.encode("utf-16"))
