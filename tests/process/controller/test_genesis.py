"""`check`, which binds the listeners, accepts the files from `keygen` and `genesis`."""

from pathlib import Path

from souverix.internal.v1 import records_pb2
from tests.unit.controller.genesis_files import genesis_dir as genesis_dir
from tests.unit.controller.genesis_files import invoke


def test_steps_in_the_help_text_create_a_federation(genesis_dir: Path) -> None:
    checked = invoke("check", "--config", genesis_dir / "global.toml")
    assert checked.exit_code == 0
    assert "controller global-control of domain global" in checked.output
    genesis = records_pb2.Genesis.FromString((genesis_dir / "genesis.bin").read_bytes())
    assert genesis.domain == "global"
