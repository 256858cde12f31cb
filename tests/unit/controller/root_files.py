"""Writes and edits the files of a root controller."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup

ROOT = DomainPlan("global", kind="global", level="global", log="sqlite")


@pytest.fixture
def root_layout(tmp_path: Path) -> Iterator[LocalFederation]:
    """Creates a root controller's files, without starting it."""
    with LocalFederation(tmp_path / "files", [ROOT], setup=Setup.PLAINTEXT) as federation:
        yield federation


def edit_config(federation: LocalFederation, old: str, new: str) -> None:
    path = federation.config_path("global")
    text = path.read_text()
    assert old in text
    path.write_text(text.replace(old, new))


def write_invalid_genesis(federation: LocalFederation) -> str:
    (federation.directory / "genesis.bin").write_bytes(b"\xff\xff")
    return "does not contain a valid genesis record"
