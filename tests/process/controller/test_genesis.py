"""`check`, which binds the listeners, accepts the files from `keygen` and `genesis`."""

from __future__ import annotations

from pathlib import Path

from souverix.internal.v1 import records_pb2
from tests.unit.controller.genesis_files import invoke
from tests.unit.controller.genesis_files import made as made


def test_steps_in_the_help_text_create_a_federation(made: Path) -> None:
    checked = invoke("check", "--config", made / "global.toml")
    assert checked.exit_code == 0
    assert "controller global-control of domain global" in checked.output
    genesis = records_pb2.Genesis.FromString((made / "genesis.bin").read_bytes())
    assert genesis.domain == "global"
