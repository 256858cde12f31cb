"""`check` applies the same validation as startup, runs with the service's permissions, and changes nothing."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from controller.main import EXIT_CONFIG
from controller.replica.continuity import permit_log_creation
from souverix.trust.identity import Kind
from tests.support.processes import forked_programs
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup

ROOT, ZONE = "global", "zone-1"
TREE = [DomainPlan(ROOT, kind="global", level="global", log="sqlite"), DomainPlan(ZONE, ROOT, log="sqlite")]
NOBODY = 65534


@pytest.fixture
def federation() -> Iterator[LocalFederation]:
    """A federation in a directory that other users can access, unlike `tmp_path`."""
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalFederation(Path(directory), TREE, setup=Setup.OFFLINE_CA, enrolling=[ROOT]) as laid_out,
    ):
        yield laid_out


def run(module: str, *words: object) -> subprocess.CompletedProcess[str]:
    result = forked_programs.run([sys.executable, "-m", module, *map(str, words)])
    assert "Traceback" not in result.stderr, result.stderr
    return result


def controller(
    federation: LocalFederation, old: object = "", new: object = "", command: str = "check", domain: str = ROOT
) -> subprocess.CompletedProcess[str]:
    """Runs a command after replacing a string in a domain's settings."""
    text, draft = federation.config_path(domain).read_text(), federation.directory / "draft.toml"
    assert str(old) in text
    draft.write_text(text.replace(str(old), str(new), 1))
    return run("controller.main", command, "--config", draft)


def files_in(directory: Path) -> dict[Path, bytes | None]:
    found = (path for path in directory.rglob("*") if path.name != "draft.toml")
    return {path: path.read_bytes() if path.is_file() else None for path in found}


def test_controller_check_rejects_the_same_errors_as_startup(federation: LocalFederation) -> None:
    certificates, missing = federation.certificates, federation.directory / "missing"
    own, other = (certificates.leaf(d, Kind.CONTROLLER, f"{d}-control") for d in (ROOT, ZONE))
    hook = f'[[webhooks]]\nname = "a"\nurl = "https://a.example"\nsecret_file = "{missing}"\n[log]'
    for old, new, cause in (
        (federation.signing_key(ROOT), missing, "trust.signing_key"),
        (federation.signing_key(ROOT), federation.signing_key(ZONE), "does not match trust.signing_key"),
        (own, other, "this is controller global-control"),
        (certificates.authority(ROOT), certificates.authority(ZONE), "ca: "),
        (federation.directory / "genesis.bin", missing, "trust.genesis"),
        (certificates.authority_file(ROOT), missing, "certificate_authority"),
        (federation.enrollment_address(ROOT), federation.address(ROOT), "has the same port"),
        (federation.address(ROOT), "203.0.113.7:7443", "cannot be bound"),
        ('kind = "sqlite"', 'etcd_binary = "no-etcd"', "etcd not found"),
        (federation.data_dir(ROOT), "/dev/null/data", "controller.data_dir"),
        ("[log]", hook, "webhook/a"),
    ):
        checked = controller(federation, old, new)
        assert (checked.returncode, cause in checked.stderr) == (EXIT_CONFIG, True), checked
        started = controller(federation, old, new, "run")
        assert (started.returncode != 0, cause in started.stderr) == (True, True), started
        shutil.rmtree(federation.data_dir(ROOT))
        permit_log_creation(federation.data_dir(ROOT))


def test_check_is_read_only_and_compares_configuration_with_the_log(federation: LocalFederation) -> None:
    before = files_in(federation.directory)
    assert controller(federation).returncode == 0
    assert files_in(federation.directory) == before

    process = federation.start_controller(ROOT)
    federation.wait_for_leader(ROOT)
    zone = federation.start_controller(ZONE)
    federation.wait_for_authority(ZONE)
    assert controller(federation).returncode == 0
    zone.stop()
    process.stop()
    before = files_in(federation.directory)
    unchanged = controller(federation)
    assert (unchanged.returncode, unchanged.stderr) == (0, "")
    edited = controller(federation, "[log]", '[sync]\nmode = "manual"\n[log]', domain=ZONE)
    assert (edited.returncode, "warning: [sync] is manual" in edited.stderr) == (0, True), edited
    assert files_in(federation.directory) == before


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can take another user's rights")
def test_check_run_as_root_uses_the_service_permissions(federation: LocalFederation) -> None:
    for path in (federation.directory, *federation.directory.rglob("*")):
        os.chown(path, NOBODY, NOBODY)
    assert "loaded as user nobody" in controller(federation).stdout
    os.chown(federation.signing_key(ROOT), 0, 0)
    rejection = controller(federation)
    assert (rejection.returncode, "Permission denied" in rejection.stderr) == (EXIT_CONFIG, True)


def test_node_check_rejects_the_same_errors_as_startup(federation: LocalFederation) -> None:
    leaf, file = federation.certificates.leaf, federation.directory / "node.toml"
    node, relay = leaf(ZONE, Kind.NODE, "edge-1"), leaf(ZONE, Kind.RELAY, "edge-1")

    def checked(tls: Path, more: str = "") -> subprocess.CompletedProcess[str]:
        state = f'state_dir = "{federation.directory}/state"'
        file.write_text(f'node = "edge-1"\ncontrollers = ["a:1"]\ntls = "{tls}"\n{state}\n{more}')
        return run("souverix.node.main", "check", "--config", file)

    twice = 'listen = "0.0.0.0:7443"\nenrollment_listen = "127.0.0.1:7443"\nenrollment = ["a:2"]'
    for tls, more, cause in (
        (federation.directory / "missing", "", "identity.pem: No such file"),
        (leaf(ZONE, Kind.NODE, "edge-2"), "", "node/edge-2, expected"),
        (node, 'listen = "127.0.0.1:7443"', "expected relay edge-1"),
        (relay, twice, "has the same port"),
        (relay, 'listen = "203.0.113.7:7443"', "is not a local address"),
    ):
        rejection = checked(tls, more)
        assert (rejection.returncode != 0, cause in rejection.stderr) == (True, True), rejection
    passed = checked(node, '[components.app]\nupdater = "none"')
    assert (passed.returncode, "components.app.updater" in passed.stderr) == (0, True), passed
    assert not (federation.directory / "state").exists()

    component = f'[components.app]\nupdater = "files"\nenvironment.DIRECTORY = "{federation.directory}/app"'
    passed = checked(node, component)
    assert ("does not exist" in passed.stderr, "pinned signers" in passed.stdout) == (True, False), passed
    (federation.directory / "app").mkdir()
    file.with_suffix(".pins.toml").touch()
    passed = checked(node, component)
    assert ("does not exist" in passed.stderr, "pinned signers" in passed.stdout) == (False, True), passed
