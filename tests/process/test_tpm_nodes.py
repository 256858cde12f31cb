"""Real agents with keys in swtpm: enrollment, cloned disks and TPM failures."""

import contextlib
import re
import select
import shutil
import socket
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from souverix.join.pending_key import TPM_KEYS_FILE
from souverix.node.status import link_status
from souverix.tpm.keys import NodeKeys
from souverix.trust.files import Credentials, TrustFiles, write_identity
from souverix.trust.identity import Kind
from souverix.v1 import lifecycle_pb2, node_pb2
from tests.process.ctl import Ctl
from tests.support.processes import forked_programs
from tests.support.processes.forked_programs import CONSTANTS
from tests.unit.tpm.certificate_shapes import EK, CertifiedKey
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.processes import RunningProcess
from tools.lab.swtpm import Swtpm
from tools.lab.tpm_nodes import list_tpm
from tools.lab.waiting import DEADLINE_S, wait_until

ZONE = "global"
DAY = timedelta(days=1)
PROGRAM = (sys.executable, "-m", "souverix.node.main")
ENROLLMENT = re.compile(rf"{ZONE}/tpm-[0-9a-f]+")

NewTpm = Callable[..., Swtpm]


@dataclass
class Machine:
    """A disk with settings and a state directory."""

    federation: LocalFederation
    name: str

    @property
    def disk(self) -> Path:
        return self.federation.directory / self.name

    @property
    def tls(self) -> Path:
        return self.disk / "tls"

    @property
    def agent(self) -> RunningProcess:
        return self.federation.processes[f"agent/{self.name}"]

    def command(self, verb: str, *options: str | Path) -> list[str]:
        files = ("--config", self.disk / "node.toml", "--state-dir", self.disk)
        return [*PROGRAM, verb, *map(str, (*files, *options))]

    def join(self, *options: str | Path, code: int = 0) -> str:
        result = forked_programs.run(self.command("join", "--no-start", *options))
        assert result.returncode == code, result
        return result.stdout + result.stderr

    def line(self, device: Path, link: str = "", enrollment: str = "") -> list[str]:
        """The options with which a new machine joins."""
        return [
            *("--tpm-device", str(device)),
            *("--controller", link or self.federation.address(ZONE)),
            *("--enrollment", enrollment or self.federation.enrollment_address(ZONE)),
            *("--root-fingerprint", self.federation.certificates.root_fingerprint),
        ]

    def join_listed(self, tpm: Swtpm, link: str = "", enrollment: str = "") -> str:
        list_tpm(self.federation, ZONE, self.name, tpm)
        return self.join(*self.line(tpm.path, link, enrollment))

    def start(self) -> None:
        self.federation.start_program(self.name, self.command("run", "--tls", self.tls))

    def link(self) -> None:
        self.start()
        self.wait_until_linked()

    def wait_until_linked(self) -> None:
        wait_until(lambda: link_status(self.disk).is_healthy, f"{self.name} linked")

    def log(self) -> str:
        return self.agent.log_path.read_text()

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in self.log(), f"{text!r} in {self.agent.log_path}")

    def credentials(self) -> Credentials:
        return TrustFiles.in_directory(self.tls).read()

    def copy(self, tpm: Swtpm | None = None) -> Machine:
        """Copies the disk of a stopped agent into a machine whose device is `tpm`."""
        copy, own = replace(self, name=f"{self.name}-copy"), self.credentials()
        shutil.copytree(self.disk, copy.disk, ignore=shutil.ignore_patterns("*.sock"))
        if tpm:
            write_identity(copy.tls, NodeKeys.from_pem(own.key_pem, tpm.tpm).to_pem(), own.certificates)
        return copy

    def backdate(self, age: timedelta, lifetime: timedelta) -> Credentials:
        """Replaces the certificate by an older one for the same key."""
        own, issuer = self.credentials(), self.federation.certificates.issuer(ZONE)
        leaf = issuer.issue(own.key.public_key(), Kind.NODE, self.name, datetime.now(UTC) - age, lifetime=lifetime)
        write_identity(self.tls, own.key_pem, (leaf, *own.certificates[1:]))
        return self.credentials()


#: Only the CAs of this setup are old enough to issue certificates that have expired.
with_old_ca = pytest.mark.parametrize("federation", [Setup.OFFLINE_CA], indirect=True)


@pytest.fixture(scope="module")
def federation(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    setup = getattr(request, "param", Setup.JOIN)
    plan = DomainPlan(ZONE, kind="global", level="global", log="sqlite")
    directory = tmp_path_factory.mktemp("tpm")
    with (
        pytest.MonkeyPatch.context() as patch,
        LocalFederation(directory, [plan], setup=setup, enrolling=[ZONE]) as running,
    ):
        for name in ("tpm_watch.POLL_S", "tpm_watch.MAX_PAUSE_S", "certificates.POLL_S", "dialling.MAX_BACKOFF_S"):
            patch.setitem(CONSTANTS, f"souverix.node.link.{name}", 0.5)
        # All these machines have one address.
        patch.setitem(CONSTANTS, "controller.features.enrollment.join.FAILURES_BURST", 10_000)
        running.start_all()
        yield running


@pytest.fixture
def ctl(federation: LocalFederation) -> Ctl:
    return Ctl.at(federation, ZONE)


_numbers = count(1)


@pytest.fixture
def machine(federation: LocalFederation) -> Iterator[Machine]:
    yield Machine(federation, f"edge-{next(_numbers)}")
    for name in [name for name in federation.processes if name.startswith("agent/")]:
        running = federation.processes.pop(name)
        running.kill()
        assert "Traceback" not in running.log_path.read_text()


@pytest.fixture
def token(ctl: Ctl, machine: Machine, tmp_path: Path) -> Path:
    ctl("create", "token", ZONE, "--node", machine.name, "--out", str(tmp_path / "token"))
    return tmp_path / "token"


@contextlib.contextmanager
def silent(tpm: Swtpm) -> Iterator[socket.socket]:
    """Replaces a TPM with a socket that never responds."""
    tpm.stop()
    tpm.path.unlink()
    with unix_listener(tpm.path) as listener:
        yield listener
    tpm.start()


@contextlib.contextmanager
def unix_listener(path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen()
        listener.settimeout(DEADLINE_S)
        yield listener
    path.unlink()


def carry_operation(listener: socket.socket, tpm: Swtpm, program: RunningProcess) -> bool:
    """Lets a program use the TPM once. Returns False if it ends instead."""
    wait_until(
        lambda: select.select([listener], [], [], 0)[0] or program.process.poll() is not None, "the next operation"
    )
    if program.process.poll() is not None:
        return False
    with listener.accept()[0] as caller, socket.socket(socket.AF_UNIX) as device:
        device.connect(str(tpm.path))
        while True:
            source = select.select([caller, device], [], [], DEADLINE_S)[0][0]
            if not (data := source.recv(8192)):
                return True
            (device if source is caller else caller).sendall(data)


@pytest.mark.parametrize("endorsement_key", ["rsa2048", "p384"])
def test_a_listed_machine_learns_its_name_and_has_no_key_on_its_disk(
    machine: Machine, new_tpm: NewTpm, endorsement_key: str
) -> None:
    tpm = new_tpm(endorsement_keys=[endorsement_key])
    assert f"{machine.name} is enrolled in {ZONE}" in machine.join_listed(tpm)
    assert "already uses TPM keys" in machine.join(*machine.line(tpm.path))
    machine.link()
    assert not any(b"PRIVATE KEY" in file.read_bytes() for file in machine.tls.glob("*.pem"))
    assert not (machine.disk / "secrets.key").exists()
    doctor = forked_programs.run(machine.command("doctor", "--timeout", "60"))
    assert f"authenticated as node:{machine.name}" in doctor.stdout, doctor
    machine.agent.process.terminate()
    assert machine.agent.process.wait(DEADLINE_S) == 0


def test_enrollment_survives_power_loss_after_any_operation(machine: Machine, new_tpm: NewTpm) -> None:
    tpm = new_tpm(endorsement_keys=["p384"])
    list_tpm(machine.federation, ZONE, machine.name, tpm)
    device = tpm.path.with_name("counted")
    command = machine.command("join", "--no-start", *machine.line(device))
    for operations in range(1, 30):
        with unix_listener(device) as listener:
            program = machine.federation.start_program(machine.name, command)
            is_cut = all(carry_operation(listener, tpm, program) for _ in range(operations))
            program.kill()
        if not is_cut:
            break
        tpm.power_cut()
    assert program.process.returncode == 0, machine.log()
    assert operations > 4, "swtpm locks other keys out after three cuts"
    device.symlink_to(tpm.path)
    machine.link()


@with_old_ca
def test_a_node_enrolls_renews_and_recovers_through_a_relay_and_keeps_its_keys(
    federation: LocalFederation, machine: Machine, new_tpm: NewTpm
) -> None:
    tunnel = federation.relay_address("tunnel")
    listener = federation.enrollment_address(ZONE)
    federation.start_relay(ZONE, "relay", "--enrollment", listener, "--enrollment-listen", tunnel)
    wait_until(lambda: link_status(federation.directory / "relay-relay").is_healthy, "the relay")
    machine.join_listed(new_tpm(), federation.relay_address("relay"), tunnel)
    for age in (0.95 * DAY, 3 * DAY):
        old = machine.backdate(age, DAY)
        machine.link()
        wait_until(lambda: machine.credentials() != old, "a new certificate")  # noqa: B023
        assert machine.credentials().tpm_keys == old.tpm_keys
        machine.agent.stop()


def test_cloned_disk_cannot_connect_and_is_reported(machine: Machine, new_tpm: NewTpm, ctl: Ctl) -> None:
    machine.join_listed(new_tpm())
    machine.link()
    machine.agent.stop()
    copy = machine.copy(new_tpm())
    copy.start()
    copy.wait_for("tpm_approval_pending")
    wait_until(lambda: "the disk was cloned" in link_status(copy.disk).message, "the status")
    machine.link()
    wait_until(lambda: "NODE_CLONED" in ctl("get", "attention", "-o", "json").out, "the item")
    assert "info linked" not in copy.log()


def test_a_tpm_that_names_another_node_than_the_state_directory_gets_no_certificate(
    machine: Machine, new_tpm: NewTpm
) -> None:
    machine.join_listed(new_tpm())
    machine.link()
    machine.agent.stop()
    clone = machine.copy()
    (clone.disk / "node.toml").unlink()
    list_tpm(machine.federation, ZONE, clone.name, tpm := new_tpm())

    assert f"belongs to {machine.name}, not to {clone.name}" in clone.join("--replace", *clone.line(tpm.path), code=2)
    assert clone.credentials().identity.name == machine.name

    shutil.rmtree(clone.disk)
    clone.join(*clone.line(tpm.path))
    clone.link()


def test_node_works_during_pending_migration_and_old_clones_are_then_locked_out(
    machine: Machine, new_tpm: NewTpm, ctl: Ctl, token: Path
) -> None:
    machine.join("--token-file", token)
    machine.link()
    machine.agent.stop()
    copy = machine.copy()
    waiting = machine.join("--tpm-device", new_tpm().path, "--wait", "0", code=1)
    before = {name: (machine.tls / name).read_bytes() for name in ("identity.pem", TPM_KEYS_FILE)}
    machine.link()
    ctl("pki", "approve", ENROLLMENT.findall(waiting)[0])
    machine.wait_for("tpm_enrolled")
    wait_until(lambda: "info linked" in machine.log().partition("certificate_renewed")[2], "a new link")
    machine.agent.kill()

    copy.start()
    copy.wait_for("the certificate is for a different key")
    assert "info linked" not in copy.log()

    # As if the power had failed between the controller's commit and the node's.
    for name, content in before.items():
        (machine.tls / name).write_bytes(content)
    machine.link()
    assert machine.credentials().tpm_keys == NodeKeys.from_pem(before[TPM_KEYS_FILE])


def test_clone_is_disconnected_when_the_node_binds_its_tpm(machine: Machine, new_tpm: NewTpm, token: Path) -> None:
    machine.join("--token-file", token)
    machine.link()
    machine.agent.stop()
    copy = machine.copy()
    copy.link()
    list_tpm(machine.federation, ZONE, machine.name, tpm := new_tpm())
    machine.join("--tpm-device", tpm.path)  # No agent runs, whose link would replace the copy's.
    copy.wait_for("the certificate is for a different key")
    wait_until(lambda: not link_status(copy.disk).is_healthy, "the end of its link")


def test_agent_reenrolls_after_a_tpm_clear_or_an_approved_replacement(
    machine: Machine, new_tpm: NewTpm, ctl: Ctl, token: Path
) -> None:
    tpm = new_tpm()
    machine.join("--tpm-device", tpm.path, "--token-file", token)
    machine.link()
    tpm.clear()  # The link stays open, so no handshake finds this out.
    machine.wait_for("tpm_enrolled")
    machine.agent.stop()
    machine.link()
    assert "was cleared" in machine.log()

    machine.agent.stop()
    tpm.replace()
    machine.start()
    ctl("pki", "approve", wait_until(lambda: ENROLLMENT.findall(machine.log()), "the request")[0])
    machine.wait_until_linked()


@with_old_ca
def test_unresponsive_tpm_blocks_neither_the_agent_nor_its_shutdown(machine: Machine, new_tpm: NewTpm) -> None:
    machine.join_listed(tpm := new_tpm())
    machine.backdate(0.95 * DAY, DAY)  # So the renewal waits for it, too.
    with silent(tpm) as listener:
        machine.start()
        with listener.accept()[0]:
            wait_until(lambda: "disconnected for" in link_status(machine.disk).message, "its answer")
            machine.agent.process.terminate()
            assert machine.agent.process.wait(DEADLINE_S) == 0
    machine.agent.stop()
    tpm.stop()
    machine.start()
    wait_until(lambda: str(tpm.path) in link_status(machine.disk).message, "the cause")
    tpm.start()
    machine.wait_until_linked()


def test_agent_restarts_at_its_channel_limit(
    machine: Machine, new_tpm: NewTpm, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.join_listed(new_tpm())
    monkeypatch.setitem(CONSTANTS, "souverix.node.link.tpm_watch.MAX_SIGNING_CHANNELS", 1)
    machine.start()
    wait_until(lambda: "info linked" in machine.log().partition("agent_stopped")[2], "a new link")


def test_the_tpm_signs_the_confirmation_of_a_wipe(
    federation: LocalFederation, machine: Machine, new_tpm: NewTpm
) -> None:
    machine.join_listed(new_tpm())
    machine.link()
    name = f"nodes/{machine.name}"
    transition = lifecycle_pb2.LIFECYCLE_TRANSITION_START_EMERGENCY_DECOMMISSION
    with Clients(federation.address(ZONE), federation.client_tls(ZONE)) as clients:
        request = node_pb2.TransitionNodeRequest(name=name, transition=transition, reason="stolen")
        clients.stub.TransitionNode(request, timeout=DEADLINE_S)
        assert machine.agent.process.wait(2 * DEADLINE_S) == 0
        node = clients.stub.GetNode(node_pb2.GetNodeRequest(name=name), timeout=DEADLINE_S).node
    assert not node.lifecycle.wipe_not_confirmed
    assert not machine.tls.exists()


@pytest.mark.parametrize(
    ("stored_count", "origin"),
    [(3, "certified by the manufacturer on-die-3"), (2, "the issuer 'CN=ROM' is not among the trusted CA")],
)
def test_intermediates_are_read_from_the_tpm(
    ctl: Ctl, machine: Machine, new_tpm: NewTpm, tmp_path: Path, stored_count: int, origin: str
) -> None:
    """Intel stores three concatenated CA certificates from NV index 0x01c00100 on (tpm2-tss issue 2934)."""
    cas = [CertifiedKey("root")]
    for name in ("ROM", "Kernel", "PTT"):
        cas.insert(0, CertifiedKey(name, cas[0]))
    tpm = new_tpm(SimpleNamespace(certify=lambda key: CertifiedKey("tpm", cas[0], EK, public_key=key).der))
    chain = b"".join(ca.der for ca in cas[:stored_count])
    tpm.store(0x01C00100, chain[:500])
    tpm.store(0x01C00101, chain[500:])
    (tmp_path / "root.pem").write_text(cas[-1].pem)
    ctl("create", "tpm-manufacturer", f"{ZONE}/on-die-{stored_count}", f"--certificates={tmp_path}/root.pem")

    machine.join_listed(tpm)

    assert origin in " ".join(ctl("describe", "node", machine.name).out.split())
