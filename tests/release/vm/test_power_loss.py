"""The packaged agent on a virtual machine, from TPM enrollment to recovery from a power cut during an update.

The agent uses its shipped systemd units and default timeouts. The test never logs in to the machine.
"""

import base64
import json
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

import pytest

from souverix.v1 import node_pb2
from tests.process.ctl import Ctl
from tests.process.updated_nodes import Rollout, pack
from tests.release.vm.virtual_machine import HOST_ADDRESS, VirtualMachine
from tests.support.builders.signers import Signer
from tests.support.processes.remote_hosts import built_packages
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.timeout(3600)

#: The timeout for each step. An emulated boot takes several minutes on a busy host.
STEP_TIMEOUT_S = 900

ZONE, NODE = "zone", "edge-7"
PASSWORDS = {"1.0": "first-password-of-the-shop", "2.0": "second-password-of-the-shop"}

NODE_SETTINGS = """
controllers = ["{controller}"]
enrollment = ["{enrollment}"]
tls = "/var/lib/souverix-node/tls"
use_updater_service = true
applications.updaters = ["systemd"]
"""

MANIFEST = """
component = "shop"
updater = "systemd"
environment = { UNIT = "shop.service" }
files."httpd.conf".template = "httpd.conf.j2"
"""

UNIT = """
[Service]
ExecStartPre={prepare}
ExecStart=busybox httpd -f -h current -c ${{DIRECTORY}}/config/httpd.conf
[Install]
WantedBy=multi-user.target
"""

#: Version 2.0 hangs on startup until a reboot clears /run, so the power cut always interrupts the updater's `apply`.
HANG_MESSAGE = "waiting for the power cut"
PREPARE_COMMANDS = {
    "1.0": "touch /run/shop",
    "2.0": f"sh -c 'if test -e /run/shop; then echo {HANG_MESSAGE}; sleep infinity; fi'",
}


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[LocalFederation]:
    with LocalFederation(tmp_path, [DomainPlan(ZONE, log="sqlite")]) as federation:
        federation.start_all()
        yield federation


@pytest.fixture
def machine(federation: LocalFederation) -> Iterator[VirtualMachine]:
    """A powered-off machine whose image contains neither a node name nor a credential."""
    (package,) = (path for path in built_packages() if path.name.startswith("souverix-node_"))
    settings = NODE_SETTINGS.format(controller=federation.address(ZONE), enrollment=federation.enrollment_address(ZONE))
    fingerprint = federation.certificates.root_fingerprint
    files = {
        "etc/souverix/node.toml": settings.replace("127.0.0.1", HOST_ADDRESS),
        "etc/souverix/enrollment.env": f"ENROLL_OPTIONS=--tpm --root-fingerprint {fingerprint}\n",
    }
    # The disks are too large for `tmp_path`, which is in memory.
    with tempfile.TemporaryDirectory(prefix="souverix-vm-") as directory:
        machine = VirtualMachine(Path(directory))
        machine.install(package, files, ["souverix-enroll", "souverix-node", "souverix-updates"])
        yield machine
        machine.cut_power()
        sys.stdout.write(machine.read_logs())  # pytest shows this output if the test failed.


def register_tpm(ctl: Ctl, machine: VirtualMachine, directory: Path) -> None:
    certificate = base64.b64encode(machine.ek_certificate.read_bytes()).decode()
    (delivery := directory / "delivery.csv").write_text(f"node,certificate\n{NODE},{certificate}\n")
    ctl("create", "endorsement-keys", ZONE, "-f", delivery)


def publish_kernel(ctl: Ctl, machine: VirtualMachine, directory: Path) -> None:
    """Publishes the machine's kernel and boot loaders as a release from a trusted signer."""
    signer, policy, statement = Signer("os"), directory / "supply.json", directory / "linux.json"
    trusted = {"name": "os", "public_key_pem": signer.public_pem, "uses": ["SIGNER_USE_PAYLOAD"]}
    policy.write_text(json.dumps({"signers": [trusted]}))
    ctl("set", "supply-policy", ZONE, "-f", policy)
    release = ("--component=linux", "--component-version=1", f"--payload={machine.kernel}")
    ctl(
        *("create", "statement", *release, "--counter=1", f"--out={statement}"),
        f"--signing-key={signer.key_file(directory)}",
    )
    ctl(
        *("create", "artifact", f"{ZONE}/linux", "--kind=package", *release),
        *(f"--envelope={statement}", f"--expect-kernel={machine.kernel}"),
        *(f"--expect-boot-loader={loader}" for loader in (machine.shim, machine.grub)),
    )


def attest(ctl: Ctl, exit_code: int = 0) -> str:
    wait = ("--wait", f"--wait-timeout={STEP_TIMEOUT_S}s")
    with ctl.start("create", "attestation", NODE, *wait) as process:
        output, _ = process.communicate()
    assert process.returncode == exit_code, output
    return output


def roll_out_shop(ctl: Ctl, verb: str, version: str, directory: Path) -> None:
    """Publishes a password-protected web server, and creates or sets (`verb`) the policy that installs it."""
    files = {
        "souverix.toml": MANIFEST,
        "shop.service": UNIT.format(prepare=PREPARE_COMMANDS[version]),
        "httpd.conf.j2": "/:alice:{{ values.password }}\n",
        "index.html": version,
    }
    ctl(
        *("create", "artifact", f"{ZONE}/shop-{version.replace('.', '-')}", "--kind=files"),
        *("--component=shop", f"--component-version={version}"),
        f"--payload={pack(directory / 'shop.tar', files)}",
    )
    (password_file := directory / "password").write_text(PASSWORDS[version])
    ctl(
        *(verb, "policy", f"{ZONE}/shop", "--updater=shop=systemd", f"--version=shop={version}"),
        *(f"--secret=shop:password={password_file}", "--soak-time=1s"),
    )


def fetch_page(machine: VirtualMachine, password: str) -> str | int:
    """Returns the shop's page, or the HTTP status if the request was rejected."""
    credentials = base64.b64encode(f"alice:{password}".encode()).decode()
    with closing(HTTPConnection("127.0.0.1", machine.http_port, DEADLINE_S)) as connection:
        connection.request("GET", "/", headers={"Authorization": f"Basic {credentials}"})
        with connection.getresponse() as response:
            return response.read().decode() if response.status == HTTPStatus.OK else response.status


def test_attested_node_finishes_an_update_after_a_power_cut(
    federation: LocalFederation, machine: VirtualMachine, tmp_path: Path
) -> None:
    ctl = Ctl.at(federation, ZONE)

    def wait_for(condition: Callable[[], bool], description: str) -> None:
        def check() -> bool:
            machine.check_running()
            return condition()

        wait_until(check, description, STEP_TIMEOUT_S)

    def wait_for_node(node_filter: str) -> None:
        request = node_pb2.ListNodesRequest(domain=ZONE, filter=node_filter)
        with federation.client(ZONE) as client:
            wait_for(lambda: bool(client.call(request).nodes), f"a node with {node_filter}")

    def wait_for_shop(version: str) -> None:
        success = f"state=SUCCEEDED version={version}"
        wait_for(lambda: success in machine.read_logs(), f"the update to {version} succeeds")
        rollout = Rollout(ctl, f"{ZONE}/shop")
        wait_for(lambda: rollout.status() == ("COMPLETED", {"succeeded": 1}), "the rollout ends")
        wait_for_node("health = OK AND drift.state = IN_SPEC")
        assert fetch_page(machine, PASSWORDS[version]) == version

    register_tpm(ctl, machine, tmp_path)
    machine.power_on()
    wait_for_node("phase = ACTIVE AND keys = HARDWARE")

    ctl("set", "attestation-policy", ZONE, "--secure-boot", "--released-kernel")
    assert "does not belong to a verified release" in attest(ctl, exit_code=1)
    publish_kernel(ctl, machine, tmp_path)
    assert "VERIFIED" in attest(ctl).split()

    roll_out_shop(ctl, verb="create", version="1.0", directory=tmp_path)
    wait_for_shop("1.0")
    # The application cannot start without its systemd drop-in, so a successful update must have synced that file.
    assert machine.is_on_disk("WorkingDirectory=/srv/souverix/shop")

    roll_out_shop(ctl, verb="set", version="2.0", directory=tmp_path)
    wait_for(lambda: HANG_MESSAGE in machine.read_logs(), "version 2.0 is starting")
    machine.cut_power()
    machine.power_on()

    wait_for_shop("2.0")
    assert fetch_page(machine, PASSWORDS["1.0"]) == HTTPStatus.UNAUTHORIZED
    assert "VERIFIED" in attest(ctl).split()
    for password in PASSWORDS.values():
        assert not machine.is_on_disk(password)
        assert password not in machine.read_logs()
