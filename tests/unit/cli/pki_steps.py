"""Runs `souverixctl pki` in a temporary directory."""

from pathlib import Path

import pytest

from souverix.cli.exit_codes import ExitCode
from tests.unit.cli.scripted import CliResult, ctl

PASSPHRASE = "correct horse battery"


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "secret").write_text(PASSPHRASE + "\n")
    return tmp_path


async def pki(*arguments: str) -> CliResult:
    result = await ctl("pki", *arguments)
    assert result.exit_code == ExitCode.OK, result.err
    return result
