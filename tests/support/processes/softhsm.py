"""A SoftHSM PKCS#11 token in a directory. Tests can remove the token, and pause its module's process."""

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from souverix.pkcs11.process import stop_processes
from souverix.pkcs11.uri import KeyUri

MODULE = Path("/usr/lib/softhsm/libsofthsm2.so")
PIN = "only-for-a-trial"


class SoftHsm:
    """A token with the files described in docs/security/hsm.md."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.pin_file = directory / "pin"

    def create(self) -> None:
        (self.directory / "tokens").mkdir()
        settings = f"directories.tokendir = {self.directory / 'tokens'}\n"
        (self.directory / "softhsm2.conf").write_text(settings)
        self.pin_file.touch(0o600)
        self.pin_file.write_text(f"{PIN}\n")
        command = f"softhsm2-util --init-token --free --label fleet --pin {PIN} --so-pin officer"
        subprocess.run(command.split(), check=True, capture_output=True)

    def uri(self, label: str) -> KeyUri:
        return KeyUri(str(MODULE), (("token", "fleet"),), str(self.pin_file), label, b"")

    def tool(self, *words: str) -> str:
        """Runs OpenSC's tool."""
        command = ["pkcs11-tool", "--module", str(MODULE), "--token-label", "fleet", *words]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    @contextlib.contextmanager
    def removed(self) -> Iterator[None]:
        (token,) = (self.directory / "tokens").iterdir()
        away = token.rename(self.directory / "removed")
        try:
            yield
        finally:
            away.rename(token)


@contextlib.contextmanager
def create_softhsm(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SoftHsm]:
    """Creates a token. In this process, failures are not cached, and a slow machine causes no PKCS#11 timeout."""
    if not (MODULE.exists() and shutil.which("pkcs11-tool")):
        pytest.skip("needs Debian's softhsm2 and opensc")
    monkeypatch.setenv("SOFTHSM2_CONF", str(directory / "softhsm2.conf"))
    monkeypatch.setattr("souverix.pkcs11.process.FAILURE_CACHE_S", 0)
    monkeypatch.setattr("souverix.pkcs11.process.THREAD_WAIT_S", 60)
    monkeypatch.setattr("controller.pki.signing_queue.MAX_WAIT_S", 60)
    try:
        yield SoftHsm(directory)
    finally:
        stop_processes()


@contextlib.contextmanager
def halted_module(parent: int) -> Iterator[int]:
    """Pauses the process in which `parent` has loaded the module, and yields its PID."""
    (pid,) = _modules_of(parent)
    os.kill(pid, signal.SIGSTOP)
    try:
        yield pid
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def _modules_of(parent: int) -> Iterator[int]:
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_child = f"PPid:\t{parent}\n".encode() in (path / "status").read_bytes()
            if is_child and b"pkcs11.worker" in (path / "cmdline").read_bytes():
                yield int(path.name)
