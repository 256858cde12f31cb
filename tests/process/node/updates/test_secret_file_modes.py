"""Tests that an update never leaves a secret world-readable, unless the application cannot run otherwise."""

import os
from pathlib import Path

import pytest

from souverix.node.updates.records import Target
from souverix.node.updates.states import UpdateState
from tests.unit.node.updates import soaking_node
from tests.unit.node.updates.templated_node import Host, config_json

CONFIG = "../config.json"
OTHER_ID = 65534


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def expose_secret(host: Host) -> None:
    """Leaves a secret in a world-readable file, as release 0.1.0 did, and restarts the updater service."""
    host.update(Target(config=config_json(port=host.secret("sesame"))))
    (host.path / "app/.config-was-public").unlink(missing_ok=True)
    (host.etc / CONFIG).chmod(0o644)
    host.start()
    host.run_for(1)


def list_exposed(host: Host) -> tuple[str, ...] | None:
    measurement = host.record().measured
    assert measurement is not None
    return measurement.exposed_files


@pytest.mark.parametrize("has_config", [False, True])
def test_a_secret_is_private_without_templates(host: Host, has_config: bool) -> None:
    if has_config:
        host.update(Target(config=config_json(port=1)))

    host.update(Target(config=config_json(port=host.secret("sesame"))))
    assert host.mode(CONFIG) == 0o640
    assert list_exposed(host) == ()

    host.update(Target(config=config_json(port=2)))
    assert host.mode(CONFIG) == 0o644


def test_an_exposed_file_is_reported_and_left_alone_until_the_next_update(host: Host) -> None:
    expose_secret(host)
    assert list_exposed(host) == (str(host.path / "app/config.json"),)
    assert (host.mode(CONFIG), len(host.restarts)) == (0o644, 1)

    host.update(host.release("2"), attempt="", soak_s=0.0)

    assert (host.mode(CONFIG), list_exposed(host)) == (0o640, ())


def test_an_application_that_loses_access_is_rolled_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(tmp_path)
    expose_secret(host)
    monkeypatch.setitem(soaking_node.ENVIRONMENT, "CHECK", "find config.json -perm -004 | grep -q .")
    host.start()

    update = host.update(Target(config=config_json(port=host.secret("fresh"))), UpdateState.ROLLED_BACK)

    assert "no longer world-readable" in update.reason
    assert host.mode(CONFIG) == 0o644
    assert "fresh" not in (host.etc / CONFIG).read_text()
    assert list_exposed(host)


@pytest.mark.parametrize("has_secret", [False, True])
def test_a_rollback_keeps_a_private_secret_private(host: Host, has_secret: bool) -> None:
    host.update(Target(config=config_json(port=host.secret("sesame"))))

    host.update(Target(config=config_json(port=host.secret("bad") if has_secret else "bad")), UpdateState.ROLLED_BACK)

    assert host.mode(CONFIG) == 0o640


def test_a_rendered_file_that_was_opened_up_is_reported(host: Host) -> None:
    host.update(host.packed("2"), config=config_json(port=host.secret("sesame")))
    host.want(Target())
    (host.etc / "app.conf").chmod(0o644)

    host.run_for(31)

    assert list_exposed(host) == (str(host.etc / "app.conf"),)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to any group")
@pytest.mark.parametrize(
    ("owned_path", "uid", "gid"), [("", 0, OTHER_ID), ("", OTHER_ID, 0), ("config.json", 0, OTHER_ID)]
)
def test_the_applications_group_keeps_its_access(host: Host, owned_path: str, uid: int, gid: int) -> None:
    expose_secret(host)
    os.chown(host.path / "app" / owned_path, uid, gid)

    host.update(Target(config=config_json(port=host.secret("fresh"))))

    assert (host.mode(CONFIG), (host.etc / CONFIG).stat().st_gid) == (0o640, OTHER_ID)
