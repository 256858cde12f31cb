"""The `systemd` updater, with a real systemd on an isolated machine."""

import tarfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.processes.machine import Machine
from tests.unit.node.updaters.updater_harness import Target, Updater, write_config
from tools.lab.waiting import wait_until

UNIT = """\
[Service]
ExecStart={program}
Restart=always
RestartSec=50ms

[Install]
WantedBy=multi-user.target
"""

GOOD = "/bin/sh -c 'cat current/version config.json > running && exec sleep infinity'"
CRASHES = "/bin/false"


@pytest.fixture(scope="module")
def machine(shared: Path) -> Iterator[Machine]:
    with Machine(shared) as machine:
        yield machine


@pytest.fixture
def workdir(shared: Path, request: pytest.FixtureRequest) -> Path:
    path = shared / str(request.node.name)
    path.mkdir()
    return path


def release(directory: Path, version: str, program: str) -> Target:
    """A version with its unit."""
    content = directory / f"content-{version}"
    content.mkdir()
    content.joinpath("version").write_text(version)
    unit = UNIT.format(program=program) + f"[Service]\nWorkingDirectory={directory}\n"
    content.joinpath(f"{directory.name}.service").write_text(unit)
    archive = directory / f"{version}.tar"
    with tarfile.open(archive, "w") as tar:
        tar.add(content, ".")
    return Target(version, archive, write_config(directory / f"{version}.json", version=version))


@pytest.fixture
def old(workdir: Path) -> Target:
    return release(workdir, "1.0", GOOD)


@pytest.fixture
def updater(machine: Machine, shared: Path, workdir: Path, old: Target) -> Updater:
    settings = {"DIRECTORY": str(workdir), "UNIT": f"{workdir.name}.service"}
    updater = Updater(shared / "updaters" / "systemd", workdir, settings, machine)
    updater.do("stage", "apply", "commit", target=old)
    wait_until(lambda: is_running(updater, "1.0"), "the old version runs")
    return updater


def is_running(updater: Updater, version: str) -> bool:
    running = Path(updater.environment["DIRECTORY"], "running")
    return running.exists() and running.read_text() == f'{version}{{"version": "{version}"}}'


def test_update_and_rollback(updater: Updater, workdir: Path, old: Target) -> None:
    new = release(workdir, "2.0", GOOD + " # new")
    updater.do("stage", "apply", target=new)
    wait_until(lambda: is_running(updater, "2.0"), "the new version runs")
    assert updater.inspect()["health"] == "ok"
    updater.do("rollback", target=old)
    wait_until(lambda: is_running(updater, "1.0"), "the old version runs again")
    assert updater.inspect()["health"] == "ok"


def test_a_private_configuration_stays_readable_for_the_units_user(updater: Updater, workdir: Path) -> None:
    program = "/bin/sh -c 'cat config.json && exec sleep infinity'\nUser=nobody"
    updater.environment["SOUVERIX_CONFIG_PRIVATE"] = "1"

    updater.do("stage", "apply", target=release(workdir, "2.0", program))

    status = (workdir / "config.json").stat()
    assert (status.st_mode & 0o777, status.st_gid) == (0o640, 65534)


def test_custom_health_check_supplements_the_unit_state(updater: Updater) -> None:
    updater.environment["CHECK"] = "echo no answer; false"
    assert updater.inspect()["health"] == "failed"
    assert updater.inspect()["reason"] == "no answer"
    assert "final" not in updater.inspect()


def test_unit_starts_at_boot(updater: Updater, machine: Machine) -> None:
    assert machine.run("systemctl", "is-enabled", updater.environment["UNIT"]) == "enabled\n"


def test_crashing_version_is_detected(updater: Updater, workdir: Path, old: Target) -> None:
    updater.do("stage", "apply", target=release(workdir, "2.0", CRASHES))
    wait_until(lambda: updater.inspect()["health"] == "failed", "systemd gives up")
    assert updater.inspect()["reason"] == "the unit is failed: exit-code"
    assert updater.inspect()["final"] == "yes"
    # systemd would refuse to start it now.
    updater.do("rollback", target=old)
    wait_until(lambda: is_running(updater, "1.0"), "the old version runs again")
    assert updater.inspect()["health"] == "ok"


def test_slow_crash_loop_is_a_definite_failure(updater: Updater, workdir: Path) -> None:
    """Observed with systemd 252: this unit stays below the start rate limit, so it never becomes `failed`."""
    override = f"{CRASHES}\n[Unit]\nStartLimitIntervalSec=10ms\n[Service]"
    updater.do("stage", "apply", target=release(workdir, "2.0", override))
    wait_until(
        lambda: {"health": "degraded", "final": "yes"}.items() <= updater.inspect().items(),
        "the crash loop is reported",
    )
    updater.do("remove", target=Target())


def test_crashes_between_inspections_are_detected(updater: Updater, machine: Machine) -> None:
    unit = updater.environment["UNIT"]
    machine.run("systemctl", "kill", "--signal=KILL", unit)
    wait_until(lambda: "restarted" in updater.inspect().get("reason", ""), "the crash is seen")
    assert machine.run("systemctl", "is-active", unit) == "active\n"
    assert updater.inspect()["health"] == "degraded"
    assert updater.inspect()["final"] == "yes"
    machine.run("systemctl", "reset-failed", unit)
    assert updater.inspect()["health"] == "ok"


def test_recovers_from_a_kill_at_any_step(updater: Updater, workdir: Path, shared: Path) -> None:
    new = release(workdir, "2.0", GOOD + " # new")
    updater.do("stage", target=new)
    for _ in updater.interrupt_at_every_step("apply", new, shared):
        seen = updater.inspect()
        if seen["health"] == "ok":
            wait_until(partial(is_running, updater, seen["version"]), "what is reported runs")
    wait_until(lambda: is_running(updater, "2.0"), "the new version runs")


def test_added_unit_cannot_replace_another_and_is_removed_completely(
    machine: Machine, shared: Path, workdir: Path, old: Target
) -> None:
    unit = f"{workdir.name}.service"
    settings = {"DIRECTORY": str(workdir), "UNIT": unit, "SOUVERIX_ADDED": "1"}
    added = Updater(shared / "updaters" / "systemd", workdir, settings, machine)
    machine.write(f"/lib/systemd/system/{unit}", UNIT.format(program="/bin/sleep infinity"))
    machine.run("systemctl", "start", unit)
    with pytest.raises(AssertionError, match="already exists on the node and does not belong"):
        added.do("stage", target=old)
    added.do("remove", target=Target())
    machine.run("sh", "-ec", f"systemctl is-active {unit}; systemctl stop {unit}; rm /lib/systemd/system/{unit}")

    for target in (old, release(workdir, "2.0", GOOD)):
        added.do("stage", "apply", "commit", target=target)
    wait_until(lambda: is_running(added, "2.0"), "it runs")
    added.do("remove", "remove", target=Target())
    assert machine.call("systemctl", "is-active", unit).stdout == "inactive\n"
    assert not machine.run("find", "/etc/systemd", "-name", f"{unit}*")
