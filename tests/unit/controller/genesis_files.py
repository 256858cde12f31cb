"""Creates the files of a new federation with `keygen` and `genesis`."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from controller.main import main


def invoke(*arguments: str | Path) -> Result:
    return CliRunner().invoke(main, [str(a) for a in arguments])


@pytest.fixture
def genesis_dir(tmp_path: Path) -> Path:
    """A directory with a new federation's files, created by following the command's help."""
    root_key = invoke("keygen", "--out", tmp_path / "root.pem")
    assert root_key.exit_code == 0
    assert invoke("keygen", "--out", tmp_path / "global.pem").exit_code == 0
    genesis = invoke(
        *("genesis", "--root-key", tmp_path / "root.pem", "--key", tmp_path / "global.pem"),
        *("--controller", "global-control", "--out", tmp_path / "genesis.bin"),
    )
    assert genesis.exit_code == 0
    assert genesis.output == root_key.stdout
    (tmp_path / "global.toml").write_text(
        f"""
        [controller]
        id = "global-control"
        domain = "global"
        data_dir = "{tmp_path / "data"}"
        [log]
        kind = "sqlite"
        [trust]
        signing_key = "{tmp_path / "global.pem"}"
        root_public_key = "{root_key.stdout.strip()}"
        genesis = "{tmp_path / "genesis.bin"}"
        """
    )
    return tmp_path
