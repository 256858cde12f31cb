"""The protobuf compatibility check reports a breaking change until the baseline is updated."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import TOOLS_BIN, find_program

ROOT = Path(__file__).resolve().parents[3]


def commit(repository: Path) -> None:
    """Commits all changes."""
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.run([*git, "add", "."], cwd=repository, check=True)
    subprocess.run([*git, "commit", "-qm", "change", "--no-gpg-sign"], cwd=repository, check=True)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A repository with the contract and the check, whose only commit is the baseline."""
    shutil.copytree(ROOT / "proto", tmp_path / "proto")
    for name in ("buf.yaml", "souverix/version.py", "tools/breaking.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    commit(tmp_path)
    return tmp_path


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


def test_field_type_change_is_reported_until_the_baseline_is_updated(clone: Path) -> None:
    assert check(clone).returncode == 0
    policy = clone / "proto" / "souverix" / "v1" / "policy.proto"
    text = policy.read_text()
    assert "string display_name = " in text
    policy.write_text(text.replace("string display_name = ", "uint64 display_name = "))
    commit(clone)
    done = check(clone)
    assert done.returncode != 0
    assert "display_name" in done.stdout

    (clone / "proto" / "BASELINE").write_text("- Changed a type.\n")
    assert "skipped" in check(clone).stdout
    commit(clone)
    assert "nothing is broken" in check(clone).stdout


def test_addition_without_a_level_fails_even_if_the_feature_level_was_not_incremented(clone: Path) -> None:
    build = clone / "proto" / "souverix" / "v1" / "build.proto"
    text = build.read_text()
    build.write_text(text.replace("string version = 1;", ""))
    (clone / "proto" / "BASELINE").write_text("- A release without the field.\n")
    commit(clone)
    build.write_text(text)

    done = check(clone)

    assert done.returncode == 1
    assert "Build.version: additions since the baseline must declare feature level" in done.stdout


def test_a_missing_baseline_fails_the_check(clone: Path) -> None:
    (clone / "proto" / "BASELINE").unlink()
    done = check(clone)
    assert done.returncode == 1
    assert "proto/BASELINE is missing" in done.stdout
