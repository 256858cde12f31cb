"""Data in an unsupported format is left unchanged and rejected with instructions."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from controller import app
from controller.config.file import load_config
from controller.config.sections import ConfigError
from controller.main import main as controller_main
from controller.replica.configured_log import lock_data_dir, open_log
from souverix.formats.data_directory import FORMAT_FILE
from souverix.node.errors import StateDirUnusable
from souverix.node.storage.statedir import StateDir, open_read_only

UNVERSIONED = "no file named 'format'.* nothing was changed.* move the directory away"


def snapshot(directory: Path) -> dict[Path, tuple[int, int, bytes]]:
    """Returns the mode, modification time and content of a directory and of everything in it."""
    return {
        path: (path.stat().st_mode, path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"")
        for path in (directory, *directory.rglob("*"))
    }


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """An empty directory, whose mode a program would change."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data").chmod(0o755)
    return tmp_path / "data"


@pytest.fixture
def config_file(data_dir: Path) -> Path:
    file = data_dir.with_name("global.toml")
    file.write_text(
        f"""
        [controller]
        id = "global-control"
        domain = "global"
        data_dir = "{data_dir}"
        [log]
        kind = "sqlite"
        [trust]
        root_public_key = "{"00" * 32}"
        genesis = "genesis.bin"
        """
    )
    return file


@pytest.mark.parametrize("entry", ["log.sqlite", "etcd", "last_seen_head.json", "store.sqlite"])
async def test_controller_rejects_an_unversioned_directory(data_dir: Path, config_file: Path, entry: str) -> None:
    (data_dir / entry).write_bytes(b"old")
    before, config = snapshot(data_dir), load_config(config_file)
    with pytest.raises(ConfigError, match=UNVERSIONED):
        await app.serve(config)
    with pytest.raises(ConfigError, match=UNVERSIONED):
        async with open_log(config):
            pass
    with pytest.raises(ConfigError, match=UNVERSIONED), lock_data_dir(data_dir):
        pass
    assert snapshot(data_dir) == before


@pytest.mark.parametrize("command", [["check"], ["issue-user", "alice", "--out", "alice"]])
def test_controller_commands_reject_an_unversioned_directory(
    data_dir: Path, config_file: Path, command: list[str]
) -> None:
    (data_dir / "last_seen_head.json").write_bytes(b"old")
    before = snapshot(data_dir)
    result = CliRunner().invoke(controller_main, [*command, "--config", str(config_file)])
    assert result.exit_code != 0
    assert "no file named 'format'" in result.output
    assert snapshot(data_dir) == before


async def test_a_controller_starts_with_only_its_keys_and_reopens_its_own_data(
    data_dir: Path, config_file: Path
) -> None:
    (data_dir / "keys").mkdir()
    for nonce in (b"a" * 16, b"b" * 16):
        async with open_log(load_config(config_file)) as log:
            assert (await log.open(nonce)).nonce == b"a" * 16


@pytest.mark.parametrize("open_state", [StateDir.open, open_read_only])
@pytest.mark.parametrize(
    ("version", "message"), [(None, UNVERSIONED), ("3", "has format 3, but"), ("99", "has format 99, but")]
)
def test_agents_and_relays_reject_an_unsupported_format(
    data_dir: Path, open_state: Callable[[Path], object], version: str | None, message: str
) -> None:
    (data_dir / "agent.db").write_bytes(b"old")
    if version:
        (data_dir / FORMAT_FILE).write_text(version)
    before = snapshot(data_dir)
    with pytest.raises(StateDirUnusable, match=message):
        open_state(data_dir)
    assert snapshot(data_dir) == before


def test_format_file_cannot_be_a_fifo_or_a_symlink(data_dir: Path, tmp_path: Path) -> None:
    """The updater service reads the file as root, and does not trust the agent that owns it."""
    os.mkfifo(data_dir / FORMAT_FILE)
    with pytest.raises(StateDirUnusable, match="an unknown format"):
        StateDir.open(data_dir)
    (data_dir / FORMAT_FILE).unlink()
    (tmp_path / "elsewhere").write_text("1")
    (data_dir / FORMAT_FILE).symlink_to(tmp_path / "elsewhere")
    with pytest.raises(StateDirUnusable, match="symbolic link"):
        StateDir.open(data_dir)
