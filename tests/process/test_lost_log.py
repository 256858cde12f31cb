"""A controller that has lost its log, but not its last seen head or its backups, never serves an empty fleet."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from controller.config.file import load_config
from controller.replica.continuity import get_last_seen_head_file
from souverix.v1 import controller_pb2
from tests.process.ctl import Ctl
from tests.support.processes import forked_programs
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.timeout(300)

ROOT, ZONE = "global", "edge-zone-a1"


@pytest.fixture
def federation(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[LocalFederation]:
    plans = [
        DomainPlan(ROOT, kind="global", level="global", log=getattr(request, "param", "sqlite")),
        DomainPlan(ZONE, ROOT, log="sqlite"),
    ]
    with LocalFederation(tmp_path / "federation", plans) as laid_out:
        yield laid_out


def start(federation: LocalFederation, domain: str = ROOT) -> None:
    federation.start_controller(domain)
    federation.wait_for_leader(domain)
    federation.wait_for_authority(domain)


def stop(federation: LocalFederation, domain: str = ROOT) -> None:
    """Stops a controller once its last seen head refers to its current log."""
    path = federation.data_dir(domain) / "last_seen_head.json"
    path.unlink(missing_ok=True)
    with federation.clients(domain) as client:
        client.create_policy(domain, f"at-{federation.processes[f'{domain}/r1'].pid}", "v1")
    wait_until(get_last_seen_head_file(path.parent).load, "the last seen head")
    federation.processes[f"{domain}/r1"].stop()


def lose_log(federation: LocalFederation, domain: str = ROOT) -> None:
    data_dir = federation.data_dir(domain)
    shutil.rmtree(data_dir / "etcd", ignore_errors=True)
    for file in data_dir.glob("log.sqlite*"):
        file.unlink()


def controller(federation: LocalFederation, *arguments: str) -> subprocess.CompletedProcess[str]:
    config = str(federation.config_path(ROOT))
    return forked_programs.run([sys.executable, "-m", "controller.main", *arguments, "--config", config])


def expect_startup_failure(federation: LocalFederation, *options: str) -> str:
    """Starts the root controller, which must fail. Returns the ID of the missing log."""
    result = controller(federation, "run", *options)
    assert result.returncode == 1, result
    assert "souverix-controller restore" in result.stderr
    (log_id,) = re.findall(r"--abandon-log (\w+)", result.stderr)
    return str(log_id)


def abandon(federation: LocalFederation, log_id: str) -> None:
    # The role bindings are lost with the log.
    federation.configure(ROOT, 'access.admins = ["user:operator"]')
    config = str(federation.config_path(ROOT))
    command = [sys.executable, "-m", "controller.main", "run", "--config", config]
    federation.processes[f"{ROOT}/r1"] = forked_programs.start_process(
        federation.directory, f"{ROOT}/r1", [*command, "--abandon-log", log_id]
    )
    federation.wait_for_leader(ROOT)


def incarnation(federation: LocalFederation) -> str:
    with federation.clients(ROOT) as client:
        status = client.stub.GetStatus(controller_pb2.GetStatusRequest(), timeout=DEADLINE_S)
    return str(status.incarnation)


def back_up(federation: LocalFederation, file: Path) -> None:
    with federation.clients(ROOT) as client:
        client.create_policy(ROOT, "backed-up", "v1")
    Ctl.at(federation, ROOT)("backup", "create", "--out", str(file))


def restore(federation: LocalFederation, file: Path) -> None:
    key = federation.directory / "offline/backup-key.txt"
    restored = controller(federation, "restore", str(file), f"--key-file={key}")
    assert restored.returncode == 0, restored
    start(federation)
    with federation.clients(ROOT) as client:
        client.wait_for_policy(ROOT, "backed-up", "v1")


@pytest.mark.parametrize("federation", ["sqlite", "embedded"], indirect=True)
def test_a_root_without_its_log_refuses_to_start_until_it_is_restored(
    federation: LocalFederation, tmp_path: Path
) -> None:
    start(federation)
    back_up(federation, tmp_path / "backup.tar")
    stop(federation)
    lose_log(federation)
    # A supervisor would restart it repeatedly.
    assert expect_startup_failure(federation) == expect_startup_failure(federation)
    restore(federation, tmp_path / "backup.tar")


def test_a_root_with_only_its_keys_and_backups_refuses_to_start(federation: LocalFederation, tmp_path: Path) -> None:
    """In Kubernetes, the keys are in a Secret and the backups on their own volume."""
    backups = tmp_path / "backups"
    backups.mkdir()
    backup = backups / f"{load_config(federation.config_path(ROOT)).controller.id}-r1-20270101T000000Z.tar.age"
    start(federation)
    back_up(federation, backup)
    stop(federation)
    lose_log(federation)
    (federation.data_dir(ROOT) / "last_seen_head.json").unlink()
    federation.configure(ROOT, f'backup.directory = "{backups}"')

    result = controller(federation, "run")

    assert result.returncode == 1, result
    assert f"created the backup {backup}" in result.stderr
    restore(federation, backup)


def test_root_abandons_only_the_specified_log(federation: LocalFederation, tmp_path: Path) -> None:
    start(federation)
    back_up(federation, tmp_path / "backup.tar")
    stop(federation)
    log = federation.data_dir(ROOT) / "log.sqlite"
    first = log.rename(tmp_path / "first.sqlite")
    first_id = expect_startup_failure(federation)
    federation.configure(ROOT, "access.admins = []")
    assert "leaving no administrator" in controller(federation, "run", "--abandon-log", first_id).stderr
    abandon(federation, first_id)
    after_abandoning = incarnation(federation)
    assert after_abandoning > "1"
    stop(federation)

    # The option was left in place, and the store has another log.
    lose_log(federation)
    first.rename(log)
    assert expect_startup_failure(federation, "--abandon-log", first_id) != first_id

    # The backup and the last seen head belong to different logs.
    lose_log(federation)
    restore(federation, tmp_path / "backup.tar")
    assert incarnation(federation) > after_abandoning


def test_zone_without_its_log_starts_and_recovers_from_its_parent(federation: LocalFederation) -> None:
    federation.start_all()
    with federation.clients(ZONE) as zone, federation.clients(ROOT) as root:
        zone.create_policy(ZONE, "p", "v1")
        root.wait_for_policy(ZONE, "p", "v1")
    stop(federation, ZONE)
    lose_log(federation, ZONE)
    start(federation, ZONE)
    with federation.clients(ZONE) as zone:
        zone.wait_for_policy(ZONE, "p", "v1")
