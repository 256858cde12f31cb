"""The console's browser files are an optional download."""

import tarfile
from pathlib import Path

import pytest

from tools import browser_files


@pytest.fixture
def npm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only place where the script finds npm."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(browser_files, "VENDOR", tmp_path / "vendor")
    monkeypatch.setattr(browser_files, "FILES", {"library@1.0": {"dist/library.js": "library.js"}})
    (tmp_path / "npm").touch(0o755)
    return tmp_path / "npm"


def test_the_listed_files_are_unpacked(npm: Path, tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "library.tgz", "w:gz") as archive:
        archive.add(__file__, "package/dist/library.js")
    npm.write_text(f"#!/bin/sh\n/bin/cp {tmp_path}/library.tgz .")
    browser_files.main()
    assert (tmp_path / "vendor/library.js").read_text() == Path(__file__).read_text()


@pytest.mark.parametrize("script", ["exit 1", "echo truncated > library.tgz"])
def test_a_failed_download_is_a_warning(npm: Path, script: str, capsys: pytest.CaptureFixture[str]) -> None:
    npm.write_text(f"#!/bin/sh\n{script}")
    browser_files.main()
    assert "the download failed" in capsys.readouterr().err


def test_a_missing_npm_is_a_warning(npm: Path, capsys: pytest.CaptureFixture[str]) -> None:
    npm.unlink()
    browser_files.main()
    assert "npm is not installed" in capsys.readouterr().err
