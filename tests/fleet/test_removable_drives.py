"""Commands write their files to FAT32 and exFAT drives, and check a drive before they change anything."""

import errno
import re
from pathlib import Path
from typing import Any

import pytest

from souverix.cli.commands.trust import enrollment
from souverix.cli.exit_codes import ExitCode
from souverix.cli.requests import send
from souverix.cli.session import Session
from tests.fleet.fleet import Controller, Fleet
from tests.support.fat_drive import FatDrive


@pytest.fixture
def drive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FatDrive:
    return FatDrive(tmp_path / "drive", monkeypatch)


def test_an_air_gapped_site_is_set_up_with_a_fat_drive(fleet: Fleet, drive: FatDrive) -> None:
    root, island = fleet.root, Controller(fleet, "island", fleet.root)
    token, request, answer = (drive.path / name for name in ("token", "request", "answer"))

    root.ctl("create token global --child island --level autonomous --out", token)
    island.install("join", "--token-file", token, "--request-out", request)
    root.ctl("pki admit", request, "--out", answer)
    island.install("join", "--token-file", token, "--answer", answer, "--admin", "ida")
    root.ctl("bundle export --to island --out", drive.path)
    root.ctl("backup create --out", drive.path)
    root.ctl("audit export --out", drive.path / "audit.svxb")

    assert len(list(drive.path.iterdir())) == 6


def test_keys_and_cas_are_written_to_a_fat_drive(fleet: Fleet, drive: FatDrive, tmp_path: Path) -> None:
    passphrase, root_ca = tmp_path / "passphrase", drive.path / "root"
    passphrase.write_text("correct horse battery staple")
    unlock = ("--passphrase-file", passphrase)

    fleet.ctl("pki", "init", "--trust-domain", "fleet.example", *unlock, "--out", root_ca)
    fleet.ctl("pki", "issue-ca", "global", "--ca-dir", root_ca, *unlock, "--out", drive.path / "global")
    fleet.ctl("pki", "request", "--out", drive.path / "request")
    fleet.root.run("keygen", "--out", drive.path / "signing.pem")
    Controller(fleet, "other", None).install(
        "init", "other", "--trust-domain", "other.example", "--admin", "ida", "--offline-dir", drive.path / "offline"
    )

    assert {file.name for file in drive.path.iterdir()} == {"root", "global", "request", "signing.pem", "offline"}


@pytest.mark.parametrize("problem", ["Read-only file system", "No space left on device", "Invalid argument"])
def test_an_unwritable_drive_is_detected_before_anything_is_created(
    fleet: Fleet, drive: FatDrive, tmp_path: Path, problem: str
) -> None:
    root, request = fleet.root, tmp_path / "request"
    token = root.create_token("--child", "island", "--level", "autonomous")
    Controller(fleet, "island", root).install("join", token, "--request-out", request)
    tokens = root.ctl("get tokens -o json").json
    drive.is_read_only = problem == "Read-only file system"
    drive.write_errno = errno.ENOSPC if problem == "No space left on device" else 0
    out = drive.path / ("12:00" if problem == "Invalid argument" else "out")

    for command in (("create token global --child ship",), ("pki admit", request)):
        assert f"cannot write {out}: {problem}" in root.ctl(*command, "--out", out, code=ExitCode.USAGE).err

    assert root.ctl("get tokens -o json").json["tokens"] == tokens["tokens"]
    root.ctl("get domain island", code=ExitCode.NOT_FOUND)
    assert not any(drive.path.iterdir())


def test_a_token_is_named_if_the_drive_fails_after_the_check(
    fleet: Fleet, drive: FatDrive, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(enrollment, "require_creatable", lambda _: None)
    drive.write_errno = errno.EIO

    error = fleet.root.ctl("create token global --user bob --out", drive.path / "token", code=ExitCode.FAILED).err

    [command] = re.findall("`souverixctl (delete token .*)`", error)
    fleet.root.ctl(command)


def test_a_repeated_token_request_fails_because_it_returns_no_secret(
    fleet: Fleet, drive: FatDrive, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send_twice(session: Session, request: Any, option_values: Any) -> Any:
        send(session, request, option_values)
        return session.connection.call(request)

    monkeypatch.setattr(enrollment, "send", send_twice)

    error = fleet.root.ctl(
        "create token global --user bob --request-id repeated --out", drive.path / "token", code=ExitCode.FAILED
    ).err

    assert "the response with its secret was lost" in error
    assert not any(drive.path.iterdir())


def test_a_file_that_exceeds_the_fat32_limit_is_explained(fleet: Fleet, drive: FatDrive) -> None:
    drive.write_errno = errno.EFBIG

    assert "use a drive with exFAT" in fleet.root.ctl("backup create --out", drive.path, code=ExitCode.FAILED).err
    assert not any(drive.path.iterdir())
