"""Records key files for a PKCS#11 token, together with the SoftHSM token that has their private keys."""

import shlex
from pathlib import Path

import time_machine

from souverix.cli import invocation
from tests.process.released_files.recording import RECORDING_TIME_S, Recording
from tests.support.processes.softhsm import MODULE, SoftHsm

TOKEN_DIR = "devices/softhsm"


def souverixctl(command: str, *arguments: object) -> None:
    """Runs an offline command, which must succeed, on the day of the recording."""
    with time_machine.travel(RECORDING_TIME_S, tick=False):
        assert invocation.run([*shlex.split(command), *map(str, arguments)]) == 0


def record(recording: Recording, token: SoftHsm) -> None:
    token.directory.mkdir(parents=True)
    token.create()
    directory = recording / "hsm"
    directory.mkdir()

    def build_uri(label: str) -> str:
        return f"pkcs11:token=fleet;object={label}?module-path={MODULE}&pin-source={token.pin_file}"

    souverixctl("pki init --trust-domain hsm.example --key-uri", build_uri("root"), "--out", directory / "root")
    souverixctl(
        "pki issue-ca global --ca-dir", directory / "root", "--key-uri", build_uri("ca"), "--out", directory / "ca"
    )
    souverixctl("pki key generate --key-uri", build_uri("release"), "--out", directory / "release.key")
    sign_statement(recording, directory / "statement.json")


def sign_statement(recording: Recording, out: Path) -> None:
    """Signs a release statement with the token's Ed25519 key, whose signatures are deterministic."""
    souverixctl(
        "create statement --component gw --component-version 1 --counter 7 --rollback-from 9",
        *("--digest", f"sha256:{'0' * 64}"),
        *("--signing-key", recording / "hsm/release.key", "--out", out),
    )
