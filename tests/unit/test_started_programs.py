"""Souverix processes never load code from the working directory, and keep their state private."""

import os
import re
import stat
from pathlib import Path

import pytest

from controller.config.sections import ControllerConfig, ControllerSection, LogSection, TrustSection
from controller.replica.configured_log import open_log
from souverix.node.errors import StateDirUnusable
from souverix.node.storage.statedir import StateDir

ROOT = Path(__file__).resolve().parents[2]

#: Python with a module, a command or standard input as its first argument: in a list of arguments, or in a shell.
UNSAFE_START = re.compile(r'sys\.executable,\s*(\*\()?"-[mc]"|^[^#`\n]*python3? -[mc]? ', re.MULTILINE)

#: What is installed on hosts, or starts such programs.
SHIPPED = ("controller", "souverix", "deploy", "tools/lab")


def test_python_is_never_started_with_the_working_directory_on_its_path() -> None:
    files = [file for name in SHIPPED for file in (ROOT / name).rglob("*") if file.is_file()]
    programs = [file for file in files if file.suffix in ("", ".py", ".sh", ".service", ".yml")]
    unsafe = [file for file in programs if UNSAFE_START.search(file.read_text(errors="replace"))]
    assert unsafe == []


def test_an_agent_makes_an_existing_state_directory_private(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    StateDir.open(tmp_path).close()
    assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o700


def test_agent_rejects_a_directory_shared_by_all_users(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    with pytest.raises(StateDirUnusable, match="shared by all users"):
        StateDir.open(tmp_path)
    assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o1777


async def test_a_controller_makes_an_existing_data_directory_private(tmp_path: Path) -> None:
    os.chmod(tmp_path, 0o755)  # noqa: S103 as an operator may create it
    config = ControllerConfig(
        ControllerSection("global-control", "global", tmp_path, "r1"),
        TrustSection("00" * 32, tmp_path / "key.pem"),
        log=LogSection(kind="sqlite"),
    )
    async with open_log(config):
        assert stat.S_IMODE(os.stat(tmp_path).st_mode) == 0o700


def test_systemd_keeps_state_directories_private() -> None:
    """It sets their mode at each start."""
    for unit in (ROOT / "deploy/systemd").glob("*.service"):
        text = unit.read_text()
        assert "StateDirectory=" not in text or "StateDirectoryMode=0700" in text, unit.name
