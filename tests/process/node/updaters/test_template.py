"""The `template` updater works unmodified, so it is a sound starting point for custom updaters."""

from pathlib import Path

import pytest

from tests.unit.node.updaters.updater_harness import NOT_NOW, UPDATERS, Target, Updater, write_config


def release(path: Path, version: str) -> Target:
    """Builds a release with a configuration and a program that prints its version."""
    path.mkdir()
    program = path / "program"
    program.write_text(f"#!/bin/sh\necho {version}\n")
    return Target(version, program, write_config(path / "config.json", version=version))


@pytest.fixture
def old(tmp_path: Path) -> Target:
    return release(tmp_path / "old", "1.0")


@pytest.fixture
def new(tmp_path: Path) -> Target:
    return release(tmp_path / "new", "2.0")


@pytest.fixture
def updater(tmp_path: Path, old: Target) -> Updater:
    place = tmp_path / "place"
    place.mkdir()
    settings = {
        "PROGRAM": str(place / "program"),
        "CONFIG": str(place / "config.json"),
        "RESTART": '"$PROGRAM" --version > "$CONFIG.running"',
    }
    updater = Updater(UPDATERS / "template", place, settings)
    updater.do("stage", "apply", "commit", target=old)
    return updater


def state(updater: Updater) -> list[str]:
    """Returns the installed, running and configured versions."""
    config = Path(updater.environment["CONFIG"])
    running = config.with_name("config.json.running")
    return [updater.inspect()["version"], running.read_text().strip(), config.read_text()]


def test_update_and_rollback(updater: Updater, old: Target, new: Target) -> None:
    updater.do("stage", target=new)
    assert state(updater) == ["1.0", "1.0", '{"version": "1.0"}']
    updater.do("apply", target=new)
    assert state(updater) == ["2.0", "2.0", '{"version": "2.0"}']
    assert updater.measure().digest == new.digest
    updater.do("rollback", target=old)
    assert updater.measure().digest == old.digest
    assert state(updater) == ["1.0", "1.0", '{"version": "1.0"}']


def test_a_bad_first_configuration_is_removed(updater: Updater) -> None:
    assert updater.call("rollback", Target("1.0"), SOUVERIX_REMOVE_CONFIG="1") == (0, "")
    assert not Path(updater.environment["CONFIG"]).exists()


def test_recovers_from_a_kill_at_any_step(updater: Updater, old: Target, new: Target, tmp_path: Path) -> None:
    for verb, target in (("stage", new), ("apply", new), ("rollback", old)):
        for _ in updater.interrupt_at_every_step(verb, target, tmp_path):
            assert updater.inspect()["version"] in {"1.0", "2.0"}
    assert state(updater) == ["1.0", "1.0", '{"version": "1.0"}']


def test_copy_failure_postpones_staging(updater: Updater, tmp_path: Path) -> None:
    assert updater.call("stage", Target("2.0", tmp_path / "missing"))[0] == NOT_NOW
    assert updater.inspect()["version"] == "1.0"


def test_abandoned_update_is_not_applied_later(updater: Updater, new: Target) -> None:
    updater.do("stage", target=new)
    updater.do("stage", "apply", target=Target(config=new.config))
    assert state(updater) == ["1.0", "1.0", '{"version": "2.0"}']


def test_configuration_is_written_to_the_secret_directory(updater: Updater, new: Target, tmp_path: Path) -> None:
    updater.environment["SOUVERIX_SECRET_DIR"] = str(tmp_path)
    updater.do("stage", "apply", target=new)
    assert state(updater) == ["2.0", "2.0", '{"version": "2.0"}']
    assert Path(updater.environment["CONFIG"]).readlink() == tmp_path / "config.json"
