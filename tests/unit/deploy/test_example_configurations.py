"""The example configurations load and are consistent with each other."""

from pathlib import Path

import pytest

from controller.config.file import load_config

CONFIGURATIONS = sorted((Path(__file__).resolve().parents[3] / "deploy").glob("*.toml"))


@pytest.mark.parametrize("path", CONFIGURATIONS, ids=lambda path: path.stem)
def test_example_configuration_loads(path: Path) -> None:
    config = load_config(path)
    assert config.controller.id == f"{config.controller.domain}-control"


def test_example_configurations_are_consistent() -> None:
    configs = {c.controller.id: c for c in map(load_config, CONFIGURATIONS)}
    for config in configs.values():
        assert config.trust.root_public_key == configs["global-control"].trust.root_public_key
        if config.parent is not None:
            parent = configs[config.parent.controller]
            assert config.parent.addresses[0] == parent.listen.address
