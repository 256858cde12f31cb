"""Tests configuration file loading, defaults and error locations."""

from pathlib import Path

import pytest

from controller.config.file import load_config
from controller.config.sections import ConfigError
from tests.unit.controller.written_config import ROOT, ZONE, load_config_text


def test_minimal_configuration_gets_defaults(tmp_path: Path) -> None:
    config = load_config_text(tmp_path, ROOT)
    assert config.controller.id == "global-control"
    assert config.controller.replica == "r1"
    assert config.controller.data_dir == Path("/var/lib/souverix")
    assert (config.log.kind, config.log.endpoints, config.log.lease_ttl_s) == ("etcd", (), 5.0)
    assert config.listen.address == "127.0.0.1:7400"
    assert (config.parent, config.sync) == (None, None)


def test_every_section_is_read(tmp_path: Path) -> None:
    config = load_config_text(tmp_path, ZONE)
    assert config.log.lease_ttl_s == 3.0
    assert config.parent is not None
    assert config.parent.addresses == ("127.0.0.1:7400", "localhost:7401")
    assert config.sync is not None
    assert (config.sync.mode, config.sync.frequency_s) == ("periodic", 60.0)
    [child] = config.downstream.domains
    assert (child.domain, child.mode, child.frequency_s, child.batch_size) == ("cell-1", "batch", 30, 7)
    assert config.agents.enrollment == "open"


def test_example_of_each_authority_level_is_read() -> None:
    examples = sorted((Path(__file__).parents[4] / "deploy").glob("*.toml"))
    assert len(examples) >= 3
    for example in examples:
        assert load_config(example).controller.domain


@pytest.mark.parametrize(
    ("old", "new", "expected_text"),
    [
        ('domain = "edge-a1"', "", "controller.domain is required"),
        ('replica = "r2"', "replicas = 2", "unknown setting controller.replicas; valid settings: id, domain"),
        ('replica = "r2"', "replica = 2", "controller.replica is 2, but must be a string"),
        ("[sync]", "[snyc]", "unknown setting snyc; valid settings:"),
        ("lease_ttl_s = 3", "lease_ttl_s = true", "log.lease_ttl_s is True, but must be a number"),
        ("frequency_s = 60", "batch_size = true", "sync.batch_size is True, but must be an integer"),
        ("frequency_s = 60", "batch_size = 1.5", "sync.batch_size is 1.5, but must be an integer"),
        ('addresses = ["127.0.0.1:7400", ', "addresses = [1, ", "parent.addresses[0] is 1, but must be a string"),
        ('addresses = ["127.0.0.1:7400", "localhost:7401"]', 'addresses = "x:1"', "is 'x:1', but must be a list"),
    ],
)
def test_invalid_configuration_is_rejected_with_its_location(
    tmp_path: Path, old: str, new: str, expected_text: str
) -> None:
    assert ZONE.count(old) == 1
    with pytest.raises(ConfigError) as exc_info:
        load_config_text(tmp_path, ZONE.replace(old, new))
    assert expected_text in str(exc_info.value)
    assert "controller.toml" in str(exc_info.value)


def test_missing_or_malformed_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        load_config(tmp_path / "none.toml")
    with pytest.raises(ConfigError, match="not valid TOML"):
        load_config_text(tmp_path, "controller = [")
    with pytest.raises(ConfigError, match="controller is 1, but must be a table"):
        load_config_text(tmp_path, "controller = 1\ntrust = 1")
