"""OpenSSL agrees with the root fingerprint that `souverixctl pki` prints."""

import asyncio
import subprocess
from pathlib import Path

from tests.unit.cli.pki_steps import pki
from tests.unit.cli.pki_steps import workdir as workdir


async def test_the_root_is_encrypted_and_its_fingerprint_is_printed(workdir: Path) -> None:
    result = await pki("init", "--trust-domain", "fleet.example", "--passphrase-file", "secret", "--out", "root")
    assert b"ENCRYPTED" in (workdir / "root" / "ca-key.pem").read_bytes()
    assert (workdir / "root" / "ca-key.pem").stat().st_mode & 0o777 == 0o600
    command = ["openssl", "x509", "-in", "root/roots.pem", "-noout", "-fingerprint", "-sha256"]
    output = await asyncio.to_thread(subprocess.check_output, command, text=True)
    digits = output.strip().partition("=")[2].replace(":", "").lower()
    assert digits in result.out.replace(" ", "")
