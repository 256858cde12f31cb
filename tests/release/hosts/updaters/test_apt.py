"""The `apt` updater, with real packages on an isolated machine."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.machine import Machine
from tests.support.processes.starter import ProcessStarter
from tests.unit.node.updaters.updater_harness import DONE, NOT_NOW, REFUSED, Target, Updater, write_config
from tools.lab.waiting import wait_until

CONTROL = """\
Package: {name}
Version: {version}
Architecture: all
Maintainer: Nobody <nobody@example.org>
Description: a component of the tests
"""

# "Starting" the service records the version and configuration that it would read.
STARTS = "cat /opt/gateway/version {place}/config.json > {place}/running"
HANGS = "touch {place}/hangs; sleep 1000"
FAILS = "exit 1"


LOCK = """\
import fcntl, time
with open("/var/lib/dpkg/lock-frontend", "w") as lock:
    fcntl.lockf(lock, fcntl.LOCK_EX)
    print("locked", flush=True)
    time.sleep(1000)
"""


@pytest.fixture(scope="module")
def machine(shared: Path) -> Iterator[Machine]:
    with Machine(shared) as machine:
        # `repository` is the only source of packages. Only root can read it.
        source = f"deb [trusted=yes] file:{shared}/repository ./"
        machine.run(*("sh", "-c", 'rm -r /etc/apt/sources.list* && echo "$0" > /etc/apt/sources.list', source))
        machine.run("sh", "-c", "echo 'APT::Sandbox::User \"root\";' > /etc/apt/apt.conf.d/tests")
        yield machine


@pytest.fixture
def workdir(shared: Path, machine: Machine, request: pytest.FixtureRequest) -> Path:
    machine.run("dpkg", "--purge", "--force-hold", "gateway", "common", "library", "plugin")
    shutil.rmtree(shared / "repository", ignore_errors=True)
    path = shared / str(request.node.name)
    path.mkdir()
    return path


def package(place: Path, version: str, postinst: str = STARTS, name: str = "gateway", control: str = "") -> Target:
    """Builds a package, with its configuration."""
    content = place / f"{name}-{version}"
    for name_in_package, text in {
        "DEBIAN/control": CONTROL.format(name=name, version=version) + control,
        "DEBIAN/conffiles": f"/etc/{name}.conf\n",
        f"etc/{name}.conf": version,
        "DEBIAN/postinst": f"#!/bin/sh\n{postinst.format(place=place)}\n",
        f"opt/{name}/version": version,
    }.items():
        file = content / name_in_package
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    content.joinpath("DEBIAN/postinst").chmod(0o755)
    path = place / f"{name}-{version}.content"
    subprocess.run(["dpkg-deb", "--build", content, path], check=True, capture_output=True)
    return Target(version, path, write_config(place / f"{version}.json", version=version))


@pytest.fixture
def old(workdir: Path) -> Target:
    return package(workdir, "1:1.0~rc1")


@pytest.fixture
def updater(machine: Machine, shared: Path, workdir: Path, old: Target) -> Updater:
    settings = {"PACKAGE": "gateway", "DIRECTORY": str(workdir)}
    updater = Updater(shared / "updaters" / "apt", workdir, settings, machine)
    assert updater.inspect() == {}
    updater.do("stage", "apply", "commit", target=old)
    return updater


def read_running_marker(place: Path) -> str:
    return place.joinpath("running").read_text()


def publish(shared: Path, *targets: Target) -> None:
    """Makes these packages the only ones in the machine's source."""
    repository = shared / "repository"
    shutil.rmtree(repository, ignore_errors=True)
    repository.mkdir()
    for number, target in enumerate(targets):
        shutil.copy(str(target.payload), repository / f"{number}.deb")
    listed = subprocess.run(
        ["dpkg-scanpackages", "--multiversion", "."], cwd=repository, check=True, capture_output=True
    )
    repository.joinpath("Packages").write_bytes(listed.stdout)


def pair(place: Path, version: str, more: str = "", postinst: str = ":") -> tuple[Target, Target]:
    """Builds `gateway`, and the version of `common` that it needs."""
    control = f"Depends: common (= {version}){more}\n"
    return package(place, version, postinst, control=control), package(place, version, ":", "common")


def versions(machine: Machine) -> str:
    """The packages of these tests whose files are installed."""
    return " ".join(machine.run("sh", "-c", "cd /opt && grep '' */version").split()).replace("/version", "")


@pytest.fixture
def preinstalled(machine: Machine, shared: Path, workdir: Path) -> Updater:
    """The updater of a preinstalled package pair that no repository offers."""
    machine.run("dpkg", "--install", *(str(release.payload) for release in pair(workdir, "1")))
    machine.run("apt-mark", "auto", "common")
    return Updater(shared / "updaters" / "apt", workdir, {"PACKAGE": "gateway"}, machine)


def test_all_updated_packages_are_rolled_back_despite_an_apt_hold(
    preinstalled: Updater, machine: Machine, workdir: Path, shared: Path
) -> None:
    library = package(workdir, "1", ":", "library", "Breaks: gateway (<< 2)\n")
    publish(shared, *pair(workdir, "2", ", library"), *pair(workdir, "3"), library)
    machine.write("/etc/gateway.conf", "mine")
    machine.run("dpkg-divert", "--rename", "--divert", "/opt/diverted", "/opt/common/version")
    machine.run("apt-mark", "hold", "common")
    code, output = preinstalled.call("stage", Target("2"))
    assert (code, output.splitlines()[-1]) == (NOT_NOW, "package common is on hold in apt")
    machine.run("apt-mark", "unhold", "common")
    preinstalled.do("stage", "apply", target=Target("2", config=library.config))
    machine.run("dpkg-divert", "--rename", "--remove", "/opt/common/version")
    assert versions(machine) == "common:2 gateway:2 library:1"
    machine.run("apt-mark", "hold", "gateway")

    code, output = preinstalled.call("rollback", Target("1"), SOUVERIX_REMOVE_CONFIG="1")

    assert code == DONE, output
    assert versions(machine) == "common:1 gateway:1"
    assert preinstalled.inspect() == {"version": "1", "digest": "unknown", "health": "ok"}
    assert machine.run("cat", "/etc/gateway.conf", "/etc/common.conf") == "mine1"
    assert machine.run("apt-mark", "showhold", "gateway", "common") == "gateway\n"
    assert machine.run("apt-mark", "showauto", "gateway", "common") == "common\n"
    machine.run("apt-mark", "unhold", "gateway")
    preinstalled.do("stage", "apply", target=Target("3"))
    assert machine.run("cat", "/etc/gateway.conf", "/etc/common.conf") == "mine3"


def test_previous_and_preinstalled_packages_are_retained(
    preinstalled: Updater, machine: Machine, workdir: Path, shared: Path
) -> None:
    library = package(workdir, "1", ":", "library")
    third = pair(workdir, "3", ", library")
    for targets in (pair(workdir, "2"), third, pair(workdir, "4", ", library")):
        publish(shared, *targets, library)
        preinstalled.do("stage", "apply", "commit", target=targets[0])
    publish(shared, *pair(workdir, "5", postinst=FAILS))
    preinstalled.do("stage", target=Target("5"))
    assert preinstalled.call("apply", Target("5"))[0] != DONE
    preinstalled.do("rollback", target=Target("4"))
    assert preinstalled.call("stage", Target("2"))[0] == NOT_NOW

    preinstalled.do("stage", "apply", target=third[0])
    assert versions(machine) == "common:3 gateway:3 library:1"
    preinstalled.do("stage", "apply", target=Target("1"))
    assert versions(machine) == "common:1 gateway:1"

    # A package that another package now depends on is not removed.
    preinstalled.do("stage", "apply", target=Target("3"))
    plugin = package(workdir, "1", ":", "plugin", "Depends: library\n")
    machine.run("dpkg", "--install", str(plugin.payload))
    preinstalled.do("rollback", target=Target("1"))
    assert versions(machine) == "common:1 gateway:1 library:1 plugin:1"


def test_staging_requires_a_rollback_target(preinstalled: Updater, machine: Machine, workdir: Path) -> None:
    machine.run("dd", "if=/dev/zero", "of=/opt/gateway/version", "bs=1M", "count=2")
    machine.run("mkdir", workdir / "packages")
    machine.run("mount", "-t", "tmpfs", "-o", "size=1M", "tmpfs", workdir / "packages")
    code, output = preinstalled.call("stage", package(workdir, "2"))
    assert (code, "failed to save the installed package" in output) == (NOT_NOW, True)
    assert preinstalled.inspect()["version"] == "1"


def test_update_and_rollback(updater: Updater, workdir: Path, old: Target) -> None:
    assert read_running_marker(workdir) == '1:1.0~rc1{"version": "1:1.0~rc1"}'
    new = package(workdir, "2.0")  # older than 1:1.0 for Debian
    updater.do("stage", target=new)
    assert updater.inspect()["version"] == "1:1.0~rc1"
    updater.do("apply", target=new)
    assert read_running_marker(workdir) == '2.0{"version": "2.0"}'
    assert updater.inspect() == {
        "version": "2.0",
        "digest": new.digest,
        "config_file": f"{workdir}/config.json",
        "health": "ok",
    }
    updater.do("rollback", target=Target(old.version, config=old.config))
    assert updater.measure().digest == old.digest
    assert read_running_marker(workdir) == '1:1.0~rc1{"version": "1:1.0~rc1"}'


def test_half_configured_package_fails_and_can_be_rolled_back(updater: Updater, workdir: Path, old: Target) -> None:
    new = package(workdir, "2.0", FAILS)
    updater.do("stage", target=new)
    code, output = updater.call("apply", new)
    assert code not in {DONE, NOT_NOW, REFUSED}
    assert "post-installation script subprocess returned error exit status 1" in output
    assert updater.inspect() == {"health": "failed", "reason": "the package is half-configured"}
    updater.do("rollback", target=old)
    assert updater.inspect()["version"] == old.version
    assert updater.inspect()["health"] == "ok"


def test_recovers_from_a_kill_during_installation(
    updater: Updater, machine: Machine, workdir: Path, old: Target, start_process: ProcessStarter
) -> None:
    dpkg_runs = ("pgrep", "--exact", "apt-get|dpkg")
    new = package(workdir, "2.0", HANGS)
    updater.do("stage", target=new)
    updater.kill(start_process, "apply", new, when=workdir.joinpath("hangs").exists)
    wait_until(lambda: machine.call(*dpkg_runs).returncode != 0, "the killed programs have ended")
    assert updater.inspect()["health"] == "failed"
    updater.do("rollback", target=old)
    assert updater.inspect()["version"] == old.version
    assert updater.inspect()["health"] == "ok"


def test_recovers_from_an_interrupted_dpkg_run(updater: Updater, workdir: Path, machine: Machine) -> None:
    """dpkg was killed before it merged its journal, which makes apt reject everything."""
    journal = "dpkg --status gateway | sed 's/^Status:.*/Status: install ok unpacked/' > /var/lib/dpkg/updates/0000"
    machine.run("sh", "-c", journal)
    assert machine.call("apt-get", "install", "gateway").returncode != 0
    new = package(workdir, "2.0")
    updater.do("stage", "apply", target=new)
    assert updater.inspect()["version"] == "2.0"


def test_update_waits_for_the_dpkg_lock(
    updater: Updater, workdir: Path, machine: Machine, start_process: ProcessStarter
) -> None:
    new = package(workdir, "2.0")
    updater.do("stage", target=new)
    other = start_process("other", [*machine.enter, "python3", "-c", LOCK])
    other.wait_for_log("locked")
    code, output = updater.call("apply", new)
    assert code == NOT_NOW, output
    assert updater.inspect()["health"] == "ok"
    machine.run("pkill", "python3")
    wait_until(lambda: updater.call("apply", new)[0] == DONE, "the lock is free")
    assert updater.inspect()["version"] == "2.0"


def test_unrelated_packages_are_rejected(updater: Updater, workdir: Path) -> None:
    other = package(workdir, "2.0", name="other")
    assert updater.call("stage", other) == (REFUSED, "the artifact contains other=2.0, expected gateway=2.0\n")
    assert updater.call("stage", Target("3.0", other.payload))[0] == REFUSED
    assert updater.call("stage", Target("3.0", other.config))[0] == REFUSED


def test_corrupt_package_is_reinstalled(updater: Updater, machine: Machine, old: Target) -> None:
    machine.write("/etc/gateway.conf", "changed by its owner")
    assert updater.measure().digest == old.digest
    machine.write("/opt/gateway/version", "changed")
    assert updater.measure().damage == "opt/gateway/version was changed"
    updater.do("stage", "apply", "commit", target=old)
    assert updater.measure().digest == old.digest


def test_same_version_with_different_content_is_installed_and_rolled_back(
    updater: Updater, workdir: Path, old: Target
) -> None:
    other = package(workdir / "other", old.version, ":")
    updater.do("stage", "apply", target=other)
    assert updater.measure().digest == other.digest
    updater.do("rollback", target=Target(old.version))
    assert updater.measure().digest == old.digest


def test_externally_installed_package_is_compared_with_the_payload(
    updater: Updater, machine: Machine, workdir: Path
) -> None:
    new = package(workdir, "2.0")
    machine.run("dpkg", "--install", str(new.payload))
    assert updater.measure().is_adoptable
    for change in ("echo other > /opt/gateway/version", "rm /opt/gateway/version"):
        machine.run("sh", "-c", change)
        assert updater.call("adopt", new) == (1, "the installed files do not match the artifact\n")
    machine.run("dpkg", "--install", str(new.payload))
    updater.do("adopt", target=new)
    assert updater.measure().digest == new.digest


def test_versions_are_installed_from_a_repository(
    updater: Updater, machine: Machine, workdir: Path, shared: Path, old: Target
) -> None:
    new = package(workdir, "2.0")
    assert updater.call("stage", Target("2.0"))[0] == NOT_NOW
    assert new.payload is not None
    publish(shared, new, package(workdir, "1.0", ":", "library"))
    updater.do("stage", "apply", target=Target("2.0"))
    assert (updater.measure().version, updater.measure().digest) == ("2.0", new.digest)
    updater.do("rollback", target=Target(old.version))
    assert updater.inspect()["version"] == old.version

    # Where the content is required, neither the version, nor what it depends on, nor its rollback is downloaded.
    updater.environment["SOUVERIX_CONTENT_REQUIRED"] = "yes"
    assert updater.call("stage", Target("2.0"))[0] == REFUSED
    dependent = package(workdir, "3.0", control="Depends: library\n")
    code, output = updater.call("stage", dependent)
    assert (code, "library" in output) == (NOT_NOW, True)
    machine.run("dpkg", "--install", new.payload)
    updater.do("stage", "apply", target=package(workdir, "4.0"))
    updater.do("rollback", target=Target("2.0"))
    assert (updater.measure().version, updater.measure().digest) == ("2.0", "")
    del updater.environment["SOUVERIX_CONTENT_REQUIRED"]
    updater.do("stage", target=dependent)
