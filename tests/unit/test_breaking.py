"""The check of the protobuf contract finds a break, in a fresh clone too."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import TOOLS_BIN, find_program

pytestmark = pytest.mark.usefixtures("outside")

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A fresh clone, whose last commit counts as released."""
    path = tmp_path / "clone"
    subprocess.run(["git", "clone", "-q", ROOT, path], check=True)
    released = subprocess.run(
        ["git", "rev-parse", "HEAD"], cwd=path, capture_output=True, text=True, check=True
    )
    (path / "proto" / "RELEASED").write_text(released.stdout)
    return path


def check(clone: Path) -> subprocess.CompletedProcess[str]:
    """Runs the check of a clone."""
    find_program("buf")
    return subprocess.run(
        [sys.executable, clone / "tools" / "breaking.py"],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "PATH": f"{TOOLS_BIN}{os.pathsep}{os.environ['PATH']}"},
    )


def test_a_field_of_another_type_is_found(clone: Path) -> None:
    assert check(clone).returncode == 0
    policy = clone / "proto" / "souverix" / "v1" / "policy.proto"
    text = policy.read_text()
    assert "string display_name = " in text
    policy.write_text(text.replace("string display_name = ", "uint64 display_name = "))
    done = check(clone)
    assert done.returncode != 0
    assert "display_name" in done.stdout


def test_a_released_contract_that_is_not_there_is_told_of(clone: Path) -> None:
    (clone / "proto" / "RELEASED").write_text("0" * 40 + "\n")
    done = check(clone)
    assert done.returncode == 1
    assert "there is no commit" in done.stdout
