"""Package installation, upgrade, rollback and removal with a real dpkg, rpm and systemd."""

import json
import platform
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.conftest import find_program
from tests.support.processes.machine import Machine
from tests.support.processes.remote_hosts import BUILT, built_packages
from tests.support.processes.starter import free_port
from tools.lab.waiting import DEADLINE_S, wait_until
from tools.packages.interpreter import LIBRARY

NAMES = ("souverix-console", "souverix-controller", "souverix-export", "souverix-node", "souverixctl")

pytestmark = pytest.mark.timeout(1200)

MAX_AGENT_KB = 105_000

SERVICES = ("souverix-controller@zone", "souverix-node")
CHECK = ("souverix-node", "status", "--check", "--state-dir", "/var/lib/souverix-node")

#: The machine shares the host's network.
ADDRESS = f"127.0.0.1:{free_port()}"

CONTROLLER = """\
[controller]
id = "zone-control"
domain = "zone"
data_dir = "/var/lib/souverix/zone"
[listen]
address = "{address}"
[log]
kind = "sqlite"
[trust]
signing_key = "/etc/souverix/zone.pem"
genesis = "/etc/souverix/genesis.bin"
root_public_key = "{root}"
[agents]
enrollment = "open"
"""
AGENT = f'node = "edge-7"\ncontrollers = ["{ADDRESS}"]\n'

HOST_PYTHON = "/usr/local/python"

#: Converts a package to contain only libraries and use the host's Python instead of the bundled interpreter. Debian's
#: Python is too old for the agent, so the interpreter moves to the directory $1, for the test to install on the host.
USE_PYTHON_OF_HOST = f"""
set -e
echo "py3clean -p souverix-node" >> "$0/DEBIAN/prerm"
cd "$0/opt/souverix/node"
mv {LIBRARY}/site-packages .
mkdir -p "$1/bin"
mv bin/python "$1/bin"
mv lib share ssl "$1"
find . -name __pycache__ -prune -exec rm -r {{}} +
mkdir -p {LIBRARY}
mv site-packages {LIBRARY}
ln -s {HOST_PYTHON}/bin/python bin/python
echo "home = {HOST_PYTHON}/bin" >> pyvenv.cfg
"""

#: Fails if a compiled module lacks a library or loads it from the host, or if Python does not use the host's CAs and
#: time zones.
CHECK_PYTHON = """
import importlib, pathlib, re, site, ssl, sys, zoneinfo

for file in pathlib.Path(sys.prefix).glob("lib/*/lib-dynload/*.so"):
    importlib.import_module(file.name.partition(".")[0])
mapped = {line.split()[-1] for line in open("/proc/self/maps") if ".so" in line}
for library in (pathlib.Path(name) for name in mapped if not name.startswith(sys.prefix)):
    assert re.match(r"(ld|libc|libdl|libgcc_s|libm|libpthread|librt|libutil)[-.]", library.name), library
zoneinfo.ZoneInfo("Europe/Paris")
assert not site.ENABLE_USER_SITE
of_host = ssl.create_default_context(cafile=sys.argv[1]).get_ca_certs()
assert ssl.create_default_context().get_ca_certs() == of_host != []
assert next(pathlib.Path(sys.prefix).glob("lib/*/site-packages/grpc/**/roots.pem")).samefile(sys.argv[1])
"""

#: A controller with its CA key in SoftHSM, and an imaged host that uses swtpm as its TPM.
USE_HARDWARE_KEYS = r"""
set -eux
cd /root
install --mode 640 --group souverix <(echo only-for-a-test) /etc/souverix/pin
adduser souverix softhsm
runuser -u souverix -- softhsm2-util --init-token --free --label fleet --pin only-for-a-test --so-pin of-its-officer
mkdir /etc/systemd/system/souverix-controller@global.service.d
printf '[Service]\nReadWritePaths=/var/lib/softhsm/tokens\n' > "$_/hsm.conf"
hsm="module-path=/usr/lib/softhsm/libsofthsm2.so&pin-source=file:/etc/souverix/pin"
souverix-controller init global --trust-domain fleet.example --host 127.0.0.1 --port "$0" --enrollment-port "$1" \
    --admin alice --ca-key "pkcs11:token=fleet;object=global?$hsm" > alice.token
souverixctl auth join --from-file alice.token

mkdir tpm
swtpm_setup --tpm2 --tpmstate /root/tpm --create-ek-cert --write-ek-cert-files tpm
systemd-run --service-type=forking swtpm socket --daemon --tpm2 --tpmstate dir=/root/tpm \
    --server type=unixio,path=/dev/tpmrm0 --flags not-need-init,startup-clear
printf 'node,certificate\nedge-7,%s\n' "$(base64 -w0 tpm/ek-rsa2048.crt)" > delivery.csv
souverixctl create endorsement-keys global -f delivery.csv
souverixctl set domain global --drift-correction correct

printf 'controllers = ["127.0.0.1:%s"]\nenrollment = ["127.0.0.1:%s"]\ntls = "/var/lib/souverix-node/tls"\n' "$0" "$1" \
    > /etc/souverix/node.toml
echo "ENROLL_OPTIONS=--tpm $(souverixctl get join-command global | grep -o -- '--root-fingerprint [^ ]*')" \
    > /etc/souverix/enrollment.env
systemctl start souverix-node souverix-enroll
"""

#: Starts a controller, and issues the exporter's certificate.
ENROLL_EXPORTER = r"""
set -eux
cd /root
souverix-controller init global --trust-domain fleet.example --host 127.0.0.1 --port "$0" --enrollment-port "$1" \
    --admin alice > alice.token
souverixctl auth join --from-file alice.token
souverixctl create role-binding global --role auditor --member user:exporter
souverixctl create token global --user exporter --out exporter.token
SOUVERIX_CONTEXTS=/var/lib/souverix-export/contexts.toml runuser -u souverix-export -- \
    souverixctl --context tls auth join --from-file - < exporter.token
"""

EXPORTER = """\
domain = "global"
[controller]
addresses = ["127.0.0.1:{controller_port}"]
tls = "/var/lib/souverix-export/tls"
server_name = "global.fleet.example"
[kafka]
brokers = ["localhost:{broker_port}"]
tls = false
[telemetry]
prometheus_address = "127.0.0.1:{metrics_port}"
"""

IMPORT_KAFKA_CLIENT = ("/opt/souverix/ctl/bin/python", "-c", "import confluent_kafka")

DEBIAN_CA = "/etc/ssl/certs/ca-certificates.crt"
RED_HAT_CA = "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"


@pytest.fixture(scope="module")
def shared_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the packages that `make packages` built."""
    packages = {package.name.partition("_")[0]: package for package in built_packages()}
    directory = tmp_path_factory.mktemp("shared")
    for name in NAMES:
        shutil.copy(packages[name], directory / f"{name}.deb")
    return directory


def make_older(package: Path, target: Path) -> None:
    """Builds version 0.0.1 of a package, with a file that the present version does not have."""
    content = target.with_suffix("")
    subprocess.run(["dpkg-deb", "--raw-extract", package, content], check=True)
    control = content / "DEBIAN" / "control"
    text = control.read_text()
    version = text.partition("\nVersion: ")[2].partition("\n")[0]
    control.write_text(text.replace(version, "0.0.1"))
    name = package.stem
    content.joinpath("usr", "share", "doc", name, "removed-later").touch()
    if name == "souverix-node":
        subprocess.run(["sh", "-c", USE_PYTHON_OF_HOST, content, target.with_name("python")], check=True)
    subprocess.run(["dpkg-deb", "--build", "-Znone", content, target], check=True)
    shutil.rmtree(content)


@contextmanager
def boot_machine(shared_dir: Path, *packages: str, root: Path = Path("/")) -> Iterator[Machine]:
    with pytest.MonkeyPatch.context() as environment:
        # Commands in the machine inherit these. The first two would run this project's programs instead of the
        # installed ones.
        environment.setenv("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        for name in ("PYTHONPATH", "SSL_CERT_DIR", "SSL_CERT_FILE"):
            environment.delenv(name, raising=False)
        with Machine(shared_dir, *packages, root=root) as machine:
            # In container images, this file prevents packages from restarting services.
            machine.run("rm", "--force", "/usr/sbin/policy-rc.d")
            yield machine


@pytest.fixture
def machine(shared_dir: Path) -> Iterator[Machine]:
    with boot_machine(shared_dir, "etcd-server", "libjemalloc2") as machine:
        yield machine


def install(machine: Machine, packages: list[Path]) -> None:
    machine.run("dpkg", "--install", *packages)


def start_fleet(machine: Machine) -> None:
    """Configures and starts a controller and an agent, as an operator does."""
    machine.run("souverix-controller", "keygen", "--out", "/etc/souverix/root.pem")
    machine.run("souverix-controller", "keygen", "--out", "/etc/souverix/zone.pem")
    genesis = "--root-key root.pem --key zone.pem --controller zone-control --domain zone --out genesis.bin"
    root = machine.run("sh", "-c", f"cd /etc/souverix && souverix-controller genesis {genesis}").strip()
    machine.run("chown", "souverix:", "/etc/souverix/zone.pem", "/etc/souverix/genesis.bin")
    machine.write("/etc/souverix/zone.toml", CONTROLLER.format(root=root, address=ADDRESS))
    machine.run("souverix-controller", "bootstrap", "--config", "/etc/souverix/zone.toml")
    machine.write("/etc/souverix/node.toml", AGENT)
    machine.run("systemctl", "enable", "--now", *SERVICES)


def is_healthy(machine: Machine) -> bool:
    return machine.call(*CHECK).returncode == 0


def source_id(machine: Machine) -> str:
    """Returns the identity that the agent has generated."""
    status = machine.run("souverix-node", "status", "--json", "--state-dir", "/var/lib/souverix-node")
    (node,) = json.loads(status)
    return str(node["source"])


def processes(machine: Machine) -> list[str]:
    return machine.run("systemctl", "show", "--property=MainPID", "--value", *SERVICES).split()


def ctl(machine: Machine, *arguments: str) -> str:
    return machine.run("souverixctl", "--server", ADDRESS, *arguments)


def change_version(machine: Machine, packages: list[Path]) -> None:
    """Installs another version. The services must run it, with the same settings, identity and data."""
    identity, before, written = source_id(machine), processes(machine), f"before {packages[0].name}"
    settings = machine.run("sh", "-c", "sha256sum /etc/souverix/*.*")
    ctl(machine, "set", "domain", "zone", "--display-name", written)

    install(machine, packages)

    assert not {"0", *before} & {*processes(machine)}, "the services run the installed version"
    assert machine.run("sh", "-c", "sha256sum /etc/souverix/*.*") == settings
    machine.run("souverix-controller", "health", "--config", "/etc/souverix/zone.toml", "--wait", "60")
    wait_until(lambda: is_healthy(machine), "the agent has reached its controller again")
    assert source_id(machine) == identity
    assert "edge-7" in ctl(machine, "get", "nodes")
    assert written in ctl(machine, "get", "domain", "zone", "-o", "json")


def test_packages_are_installed_upgraded_rolled_back_and_purged(machine: Machine, shared_dir: Path) -> None:
    older = [shared_dir / f"old-{name}.deb" for name in NAMES]
    for name, target in zip(NAMES, older, strict=True):
        make_older(shared_dir / f"{name}.deb", target)
    machine.run("cp", "--archive", shared_dir / "python", HOST_PYTHON)
    install(machine, older)
    units = machine.run("sh", "-c", "ls /lib/systemd/system/souverix-*.service").split()
    machine.run("systemd-analyze", "verify", *units)
    start_fleet(machine)
    wait_until(lambda: is_healthy(machine), "the agent has reached its controller")

    change_version(machine, [shared_dir / f"{name}.deb" for name in NAMES])
    assert int(machine.run("du", "-sk", "/opt/souverix/node").split()[0]) <= MAX_AGENT_KB
    assert "0.0.1" not in machine.run("dpkg-query", "--show", "souverix*")
    assert machine.call("ls", "/usr/share/doc/souverix-node/removed-later").returncode != 0

    change_version(machine, older)
    assert machine.run("dpkg-query", "--show", *NAMES).count("0.0.1") == len(NAMES)

    machine.run("dpkg", "--purge", *NAMES)
    places = ("/etc", "/opt", "/usr/bin", "/usr/lib/systemd", "/var/lib")
    left = machine.run("find", *places, "-name", "*souverix*")
    assert left.split() == ["/etc/souverix"]
    # These keys cannot be recreated.
    assert machine.run("ls", "/etc/souverix").split() == [
        "genesis.bin", "root.pem", "zone.pem", "zone.toml",
    ]  # fmt: skip


def dependencies(packages: list[Path]) -> set[str]:
    """Returns the Debian dependencies of these packages, choosing the first of any alternatives."""
    fields = [subprocess.check_output(["dpkg-deb", "--field", package, "Depends"]) for package in packages]
    return {part.split()[0] for part in b",".join(fields).decode().split(",")} - {*NAMES}


@pytest.mark.parametrize(("release", "suite"), [("12", "bookworm"), ("13", "trixie")])
def test_packages_run_on_minimal_debian_with_only_their_dependencies(
    shared_dir: Path, tmp_path: Path, release: str, suite: str
) -> None:
    packages = [shared_dir / f"{name}.deb" for name in NAMES]
    root = tmp_path / "root"
    options = ["--quiet", "--variant=essential", "--dpkgopt=force-unsafe-io"]
    options.append(f"--include={','.join(dependencies(packages))}")
    subprocess.run([find_program("mmdebstrap"), *options, suite, root], check=True)
    # In Debian 13, it would hide the shared directory.
    root.joinpath("usr/lib/systemd/system/tmp.mount").unlink(missing_ok=True)
    with boot_machine(shared_dir, root=root) as machine:
        install(machine, packages)
        assert machine.run("cat", "/etc/debian_version").startswith(f"{release}.")
        assert machine.run("find", "/usr/bin", "-name", "python*") == ""
        for environment in ("controller", "ctl", "node"):
            machine.run(f"/opt/souverix/{environment}/bin/python", "-c", CHECK_PYTHON, DEBIAN_CA)
        machine.run("souverix-console", "--help")
        machine.run(*IMPORT_KAFKA_CLIENT)
        start_fleet(machine)
        wait_until(lambda: is_healthy(machine), "the agent has reached its controller")
        assert "edge-7" in ctl(machine, "get", "nodes")
    shutil.rmtree(root)


@pytest.fixture
def other_agents(shared_dir: Path) -> Iterator[Machine]:
    """A machine with a controller, an emulator, and the agent's other packages."""
    if platform.machine() != "x86_64" or not BUILT.joinpath("rpm").exists():
        pytest.skip("needs x86-64, and all packages of `make packages`")
    shutil.copy(next(BUILT.glob("rpm/*.x86_64.rpm")), shared_dir / "agent.rpm")
    shutil.copy(next(BUILT.glob("arm64/*.deb")), shared_dir / "agent.arm64")
    with boot_machine(shared_dir, "libjemalloc2", "libstdc++6-arm64-cross", "qemu-user") as machine:
        install(machine, [shared_dir / "souverix-controller.deb", shared_dir / "souverixctl.deb"])
        yield machine


def test_the_agent_runs_from_its_rpm_and_on_arm64(other_agents: Machine, shared_dir: Path) -> None:
    machine = other_agents
    # Its dependencies have Red Hat's names.
    machine.run("rpm", "--install", "--nodeps", shared_dir / "agent.rpm")
    files = machine.run("rpm", "--query", "--list", "souverix-node").splitlines()
    assert {Path(file).parts[1] for file in files} == {"etc", "usr"}
    machine.run("dpkg-deb", "--extract", shared_dir / "agent.arm64", "/srv/arm64")
    # As on RHCOS.
    machine.run("install", "-D", "--mode=644", DEBIAN_CA, RED_HAT_CA)
    machine.run("rm", "--recursive", "/var/lib/dpkg")
    machine.run("mount", "--bind", "--read-only", "/usr", "/usr")

    machine.run("/usr/lib/souverix/bin/python", "-c", CHECK_PYTHON, RED_HAT_CA)
    start_fleet(machine)
    wait_until(lambda: is_healthy(machine), "the agent has reached its controller")
    machine.run("systemd-analyze", "verify", "souverix-updates.service")

    programs = "/srv/arm64/opt/souverix/node/bin"
    emulated = ("qemu-aarch64", "-L", "/usr/aarch64-linux-gnu", f"{programs}/python")
    machine.write("/srv/arm64.toml", AGENT.replace("edge-7", "arm-1"))
    agent = (f"{programs}/souverix-node", "run", "--config=/srv/arm64.toml", "--state-dir=/srv/state")
    machine.run("systemd-run", "--unit=emulated", *emulated, *agent)

    def is_linked() -> bool:
        if machine.call("systemctl", "is-active", "emulated").returncode:
            pytest.fail(machine.run("journalctl", "--unit=emulated"))
        return "arm-1" in ctl(machine, "get", "nodes")

    wait_until(is_linked, "the emulated agent has reached its controller", timeout_s=120)

    machine.run("umount", "--lazy", "/usr")
    machine.run("rpm", "--erase", "souverix-node")
    assert machine.call("systemctl", "is-active", "souverix-node").returncode != 0
    assert machine.call("ls", "/usr/lib/souverix").returncode != 0


def test_lintian_finds_nothing(shared_dir: Path) -> None:
    # The others are made in the same way, and have so many files that lintian needs minutes.
    packages = [shared_dir / f"souverix-{name}.deb" for name in ("console", "export", "node")]
    result = subprocess.run(
        ["lintian", "--allow-root", "--fail-on", "error,warning", *packages],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout + result.stderr


def test_units_can_access_an_hsm_and_a_tpm_and_keep_secrets_in_memory(machine: Machine, shared_dir: Path) -> None:
    for program in ("softhsm2-util", "swtpm_setup"):
        find_program(program)
    install(machine, [shared_dir / f"{name}.deb" for name in NAMES])
    machine.run("bash", "-c", USE_HARDWARE_KEYS, str(free_port()), str(free_port()))
    listing = ("souverixctl", "get", "nodes", "--filter", "keys = HARDWARE AND phase = ACTIVE")
    wait_until(lambda: "edge-7" in machine.run(*listing), "the node", 3 * DEADLINE_S)

    secret, document = "correct horse battery", "/var/lib/souverix-node/config/app.json"
    machine.write("/root/secret", secret)
    machine.run("souverixctl", "set", "desired-state", "edge-7", "--secret", "app:a=/root/secret")
    wait_until(lambda: secret in machine.call("cat", document).stdout, "the secret", 3 * DEADLINE_S)
    machine.run("systemctl", "stop", "souverix-node")
    assert secret in machine.run("cat", document)
    assert machine.call("grep", "--recursive", secret, "/var/lib/souverix-node").returncode == 1


def test_exporter_contacts_kafka_from_its_sandbox_and_can_read_only_its_own_key(
    machine: Machine, shared_dir: Path
) -> None:
    install(machine, [shared_dir / "souverix-controller.deb", shared_dir / "souverixctl.deb"])
    assert "No module named 'confluent_kafka'" in machine.call(*IMPORT_KAFKA_CLIENT).stdout
    install(machine, [shared_dir / "souverix-export.deb"])
    port = free_port()
    machine.run("bash", "-c", ENROLL_EXPORTER, str(port), str(free_port()))

    with socket.create_server(("127.0.0.1", 0)) as broker:
        settings = EXPORTER.format(controller_port=port, broker_port=broker.getsockname()[1], metrics_port=free_port())
        machine.write("/etc/souverix/export.toml", settings)
        machine.run("systemctl", "start", "souverix-export")
        broker.settimeout(3 * DEADLINE_S)
        try:
            connection, _ = broker.accept()
        except TimeoutError:
            pytest.fail(machine.run("journalctl", "--unit=souverix-export"))
        with connection:
            # A client's first request, ApiVersions, contains the name of its library.
            assert b"confluent-kafka-python" in connection.recv(1024)

    pid = machine.run("systemctl", "show", "--property=MainPID", "--value", "souverix-export").strip()
    user = machine.run("stat", "--format=%U", f"/proc/{pid}").strip()
    as_exporter = ("nsenter", "--mount", f"--target={pid}", "runuser", "-u", user, "--")
    search = "grep -rls 'PRIVATE KEY' /etc/souverix /var/lib/souverix*"
    identity = "/var/lib/souverix-export/tls/identity.pem"
    assert machine.call(*as_exporter, "sh", "-c", search).stdout.split() == [identity]
    # Certificate renewal replaces the file.
    machine.run(*as_exporter, "cp", identity, f"{identity}.new")
