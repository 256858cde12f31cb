"""The `interconnect` example's updater measures real files."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support.builders.stir import Credentials
from tests.unit.node.updaters.updater_harness import Target, Updater, write_config

PROGRAM = Path(__file__).parents[4] / "deploy/examples/interconnect/interconnect"


@pytest.fixture
def updater(tmp_path: Path) -> Updater:
    return Updater(PROGRAM, tmp_path, {"DIRECTORY": str(tmp_path)})


def test_everything_is_measured(updater: Updater, tmp_path: Path) -> None:
    rules = {"topology_hiding": ["Via", "Record-Route"]}
    updater.do("apply", target=Target(config=write_config(tmp_path / "new.json", **rules)))
    write_config(tmp_path / "running.json", port=5060, **rules)
    Credentials().install(tmp_path)
    tmp_path.joinpath("emergency-routes").touch()
    tmp_path.joinpath("peering-rules").write_text("carrier-1 up\ncarrier-2 down\n")

    found = updater.inspect()
    assert found["config_file"] == str(tmp_path / "config.json")
    assert found["value.stir_certificate"] == "usable"
    written = datetime.fromisoformat(found["value.emergency_routes_time"])
    assert datetime.now(UTC) - written < timedelta(minutes=10)
    assert found["value.topology_hiding"] == "in-force"
    assert (found["value.peering_rules"], found["value.peering_rules_down"]) == ("2", "1")

    write_config(tmp_path / "running.json", topology_hiding=["Via"])
    assert updater.inspect()["value.topology_hiding"] == "not-in-force"


def test_unavailable_measurements_are_omitted(updater: Updater) -> None:
    assert updater.inspect() == {"health": "ok", "value.stir_certificate": "cannot read stir.pem"}
