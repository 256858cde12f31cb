"""The Makefile recovers from an interrupted run."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.parametrize("target", ["demo", "setup"])
def test_a_half_created_environment_is_completed(target: str, tmp_path: Path) -> None:
    for name in ["Makefile", "pyproject.toml", "requirements.lock", "hatch_build.py", "proto", "tools"]:
        (tmp_path / name).symlink_to(ROOT / name)
    programs = tmp_path / ".venv" / "bin"
    programs.mkdir(parents=True)
    (programs / "python").symlink_to(sys.executable)

    def creates_environment() -> bool:
        plan = subprocess.check_output(["make", "--dry-run", target], cwd=tmp_path, text=True)
        return "-m venv" in plan

    assert creates_environment()
    (programs / "activate").touch()
    assert not creates_environment()
