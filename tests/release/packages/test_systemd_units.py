"""The systemd units allow only the required writes under /etc, as tested in an equivalent sandbox."""

import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from controller.config.file import load_config
from controller.config.sections import ControllerConfig
from souverix.node.settings import parse_settings
from tests.support.processes.machine import Machine

ROOT = Path(__file__).resolve().parents[3]
UNITS = ROOT / "deploy" / "systemd"
BUNDLE_TRANSFER = ROOT / "deploy" / "examples" / "bundle-transfer"
CONTROLLER = UNITS / "souverix-controller@.service"
AGENTS = [UNITS / "souverix-node.service", UNITS / "souverix-relay.service"]

#: All but the service that installs software.
RESTRICTED = sorted(
    {*UNITS.glob("*.service"), *BUNDLE_TRANSFER.glob("*.service")} - {UNITS / "souverix-updates.service"}
)

#: Replaces a file by renaming a sibling over it, as is done for certificates, last seen heads and archives.
REPLACE = """
import sys
from pathlib import Path
from souverix.trust.files import write_file
for directory in map(Path, sys.argv[1:]):
    directory.mkdir(parents=True, exist_ok=True)
    write_file(directory / "identity.pem", b"new", private=True)
"""

#: Emulates `ProtectSystem=strict`, which makes a tree read-only except for some paths.
SANDBOX = """
set -e
tree=$1; shift
mount --bind "$tree" "$tree"
while [ "$1" != -- ]; do mount --bind "$tree$1" "$tree$1"; shift; done
mount -o remount,bind,ro "$tree"
shift; exec "$@"
"""


def settings_of(unit: Path, name: str) -> list[str]:
    lines = re.findall(rf"^{name}=(.*)$", unit.read_text(), re.MULTILINE)
    return [word for line in lines for word in shlex.split(line)]


def writable_by(unit: Path) -> list[str]:
    states = [f"/var/lib/{name}" for name in settings_of(unit, "StateDirectory")]
    return states + [path.removeprefix("-") for path in settings_of(unit, "ReadWritePaths")]


def write_in_sandbox(unit: Path, tree: Path, *directories: Path) -> subprocess.CompletedProcess[str]:
    """Writes a file to a machine's directories from within the unit's sandbox. `tree` stands in for the machine."""
    writable = writable_by(unit)
    for path in (*writable, "/etc/souverix"):
        (tree / path.lstrip("/")).mkdir(parents=True, exist_ok=True)
    places = [str(tree / str(directory).lstrip("/")) for directory in directories]
    program = [sys.executable, "-c", REPLACE, *places]
    return subprocess.run(
        ["unshare", "--map-root-user", "--mount", "sh", "-c", SANDBOX, "sandbox", str(tree), *writable, "--", *program],
        capture_output=True, text=True, timeout=60, check=False, cwd=ROOT,
    )  # fmt: skip


@pytest.fixture(scope="module", autouse=True)
def _namespaces() -> None:
    """Skips the test if mount namespaces are unavailable."""
    try:
        made = subprocess.run(["unshare", "--map-root-user", "--mount", "true"], capture_output=True, check=False)
    except FileNotFoundError:
        pytest.skip("there is no unshare")
    if made.returncode:
        pytest.skip("no mount namespaces for this user")


def load_example_config(tmp_path: Path) -> ControllerConfig:
    """Loads the example zone configuration with its certificate settings uncommented."""
    text = (ROOT / "deploy" / "edge-zone.toml").read_text()
    file = tmp_path / "edge-zone.toml"
    file.write_text(re.sub(r"^# (?=\[(tls|ca)\]|directory|passphrase_file)", "", text, flags=re.MULTILINE))
    return load_config(file)


def test_controller_unit_allows_the_required_writes(tmp_path: Path) -> None:
    config = load_example_config(tmp_path)
    data_dir = config.controller.data_dir
    written = [data_dir, data_dir / "keys", config.blob_directory, Path(config.log.archive_dir or data_dir / "archive")]
    result = write_in_sandbox(CONTROLLER, tmp_path / "machine", *written)
    assert result.returncode == 0, result.stderr


def test_controller_unit_protects_keys_and_configuration(tmp_path: Path) -> None:
    config = load_example_config(tmp_path)
    assert config.ca is not None
    assert config.tls is not None
    assert config.trust.signing_key is not None
    named = (str(config.trust.signing_key.parent), config.ca.directory, config.tls.directory)
    for read in map(Path, named):
        result = write_in_sandbox(CONTROLLER, tmp_path / "machine", read)
        assert "Read-only file system" in result.stderr


@pytest.mark.parametrize("unit", AGENTS, ids=lambda unit: unit.stem)
def test_agent_unit_allows_writing_state_and_certificate(unit: Path, tmp_path: Path) -> None:
    settings = unit.stem.replace("souverix-", "") + ".toml"
    packaged = ROOT / "deploy" / "debian" / "conf" / settings
    files = parse_settings(**tomllib.loads(packaged.read_text())).tls
    assert files is not None
    (start,) = re.findall(r"^ExecStart=(.*)$", unit.read_text(), re.MULTILINE)
    arguments = shlex.split(start)
    state = Path(arguments[arguments.index("--state-dir") + 1])
    result = write_in_sandbox(unit, tmp_path / "machine", state, files.certificate.parent)
    assert result.returncode == 0, result.stderr
    denied = write_in_sandbox(unit, tmp_path / "machine", Path("/etc/souverix"))
    assert "Read-only file system" in denied.stderr


def test_the_agent_and_its_enrollment_can_open_the_tpm(tmp_path: Path) -> None:
    """FUSE's device stands for the TPM: systemd does not permit it by default either."""
    with Machine(tmp_path) as machine:
        machine.run("sh", "-c", "mknod -m 660 /dev/tpmrm0 c 10 229 && chown 1:1 /dev/tpmrm0")
        for name in ("souverix-node.service", "souverix-enroll.service"):
            limits = "".join((UNITS / name).read_text().partition("CapabilityBoundingSet=")[1:])
            opening = "ExecStart=sh -c 'test -c /dev/tpmrm0 && exec 3<>/dev/tpmrm0'"
            (tmp_path / name).write_text(f"[Service]\nType=oneshot\n{opening}\n{limits}")
            machine.run("cp", str(tmp_path / name), "/etc/systemd/system")
            machine.run("systemctl", "start", name)


def test_agent_cannot_write_to_updater_directories(tmp_path: Path) -> None:
    (work,) = writable_by(UNITS / "souverix-updates.service")
    assert work == f"{writable_by(AGENTS[0])[0]}-updates"
    assert "Read-only file system" in write_in_sandbox(AGENTS[0], tmp_path, Path(work)).stderr


@pytest.mark.parametrize("unit", RESTRICTED, ids=lambda unit: unit.stem)
def test_units_have_minimal_privileges(unit: Path) -> None:
    """The agent runs as root, and starts programs of the node's owner. The others need less."""
    threshold = 35 if unit.stem == "souverix-node" else 20
    rated = subprocess.run(
        ["systemd-analyze", "security", "--offline=yes", f"--threshold={threshold}", unit],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert rated.returncode == 0, rated.stdout + rated.stderr


def test_bundle_transfer_units_are_valid(tmp_path: Path) -> None:
    for unit in BUNDLE_TRANSFER.glob("*@.*"):
        (tmp_path / unit.name).write_text(unit.read_text().replace("/usr/local/bin", str(BUNDLE_TRANSFER)))
    units = sorted(tmp_path.iterdir())

    result = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True, check=False)

    assert units
    assert result.returncode == 0, result.stderr
    assert "souverix" not in result.stderr  # An unknown setting causes only a warning.
