"""The shape of the repository (decision 96). The import contracts in pyproject.toml check the rest."""

from __future__ import annotations

import subprocess
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SHIPPED = {"controller", "federation", "souverix"}


@pytest.fixture
def files(outside: None) -> list[Path]:
    listed = subprocess.run(
        ["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if listed.returncode:
        pytest.skip("this is no clone")
    return [Path(line) for line in listed.stdout.splitlines()]


def test_the_top_has_only_the_known_folders(files: list[Path]) -> None:
    top = {file.parts[0] for file in files if len(file.parts) > 1} - {".ci"}
    assert top == SHIPPED | {"client", "deploy", "docs", "findings", "proto", "tests", "tools"}


def test_no_folder_of_shipped_code_has_more_than_25_modules(files: list[Path]) -> None:
    modules = Counter(
        file.parent for file in files if file.parts[0] in SHIPPED and file.suffix == ".py"
    )
    assert {folder: count for folder, count in modules.items() if count > 25} == {}
