"""The chart's pods renew their certificates, and are replaced and restored with the guides' commands."""

import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import yaml

from controller.config.file import load_config
from controller.pki.signing import Ed25519Signer
from tests.conftest import find_program
from tests.process.ctl import Ctl, run_controller
from tests.release.packages.pods import Pod
from tests.support.processes.operator_shell import read_shell_blocks
from tests.support.processes.starter import ProcessStarter, RunningProcess, free_port
from tools.lab.certificates import TRUST_DOMAIN
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root to run pods as their own user"),
]

CHART = Path(__file__).resolve().parents[3] / "deploy" / "helm" / "souverix"
REGION = "region-a"
SERVER_NAMES = {"global": f"global.{TRUST_DOMAIN}", REGION: f"{REGION}.global.{TRUST_DOMAIN}"}


def read_commands(section: str) -> list[str]:
    return "".join(read_shell_blocks(section)).replace("\\\n", "").splitlines()


class Release:
    """A controller with a new signing key, two replicas and an external etcd. The caller creates its `ca` directory."""

    def __init__(self, domain: str, directory: Path, starter: ProcessStarter, ctl: Ctl) -> None:
        self._domain, self.directory, self._starter = domain, directory, starter
        self._processes: list[RunningProcess] = []
        self._etcd_port = free_port()
        self.settings: dict[str, object] = {"controller": {"id": f"{domain}-control", "domain": domain}}
        self.pods = [
            Pod(name, directory / "volumes" / name, starter)
            for name in (f"{domain}-controller-{number}" for number in range(2))
        ]
        self.ctl = ctl
        self.ctl.server = ",".join(pod.addresses[7400] for pod in self.pods)
        for secret in ("keys", "etcd"):
            (directory / secret).mkdir(parents=True)
        key = directory / "keys" / "signing-key.pem"
        run_controller("keygen", "--out", key)
        self.public_key = Ed25519Signer.load(key).public_key.hex()
        create_certificate = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=etcd "
            "-addext subjectAltName=IP:127.0.0.1 -keyout tls.key -out tls.crt"
        )
        subprocess.run(create_certificate.split(), cwd=directory / "etcd", check=True)
        shutil.copy(directory / "etcd" / "tls.crt", directory / "etcd" / "ca.crt")

    def start(self, *, maintenance: bool = False, replicas: int = 2) -> None:
        """Installs or upgrades the release."""
        self.stop()
        self._start_etcd()
        values = {
            "controller": {
                "keySecret": "keys",
                "caSecret": "ca",
                "serverName": SERVER_NAMES[self._domain],
                "replicas": replicas,
                "maintenance": maintenance,
                "disableBackups": True,
                "settings": self.settings,
            },
            "etcd": {"endpoints": [f"127.0.0.1:{self._etcd_port}"], "tlsSecret": "etcd"},
        }
        manifest = subprocess.check_output(
            [find_program("helm"), "template", self._domain, CHART, "--values=-"],
            input=yaml.safe_dump(values),
            text=True,
        )
        assert ("livenessProbe" in manifest) != maintenance
        objects = {document["kind"]: document for document in yaml.safe_load_all(manifest)}
        files = {
            secret: {file.name: file.read_bytes() for file in (self.directory / secret).iterdir()}
            for secret in ("keys", "ca", "etcd")
        }
        files[f"{self._domain}-controller"] = {
            name: text.encode() for name, text in objects["ConfigMap"]["data"].items()
        }
        for pod in self.pods[:replicas]:
            self._processes.append(pod.start(objects["StatefulSet"], files))
            if not maintenance:
                self._processes[-1].wait_for_port(int(pod.addresses[7400].partition(":")[2]))

    def _start_etcd(self) -> None:
        url = f"https://127.0.0.1:{self._etcd_port}"
        options = (
            f"--data-dir=../volumes/etcd --listen-client-urls={url} --advertise-client-urls={url} "
            f"--listen-peer-urls=http://127.0.0.1:{free_port()} --cert-file=tls.crt --key-file=tls.key"
        )
        etcd = self._starter("etcd", [find_program("etcd"), *options.split()], cwd=self.directory / "etcd")
        etcd.wait_for_port(self._etcd_port)
        self._processes.append(etcd)

    def stop(self) -> None:
        while self._processes:
            self._processes.pop().stop()

    def stop_first_pod(self) -> None:
        self._processes.pop(1).stop()

    def follow_guide(self, section: str, pod: Pod) -> str:
        """Runs a section's commands for one pod, and returns their output."""
        output = ""
        for line in read_commands(f"deploy/automation.md#{section}"):
            command, _, input_file = re.sub(r"[\w-]+-controller-0", pod.name, line).partition(" < ")
            match shlex.split(command):
                case ["kubectl", "cp", source, target, "--container", container]:
                    if remote := target.partition(f"{pod.name}:")[2]:
                        pod.copy_in(container, self.directory / source, Path(remote))
                    else:
                        remote = source.removeprefix(f"{pod.name}:")
                        pod.copy_out(container, Path(remote), self.directory / target)
                case ["chmod", *words]:
                    subprocess.run(["chmod", *words], cwd=self.directory, check=True)
                case ["kubectl", "exec", "--stdin", pod.name, "--container", container, "--", *words]:
                    stdin = (self.directory / input_file).read_bytes()
                    output += pod.execute(container, words, stdin)
                case ["kubectl", "exec", pod.name, "--container", container, "--", *words]:
                    output += pod.execute(container, words)
                case _:
                    pytest.fail(f"unsupported command: {line}")
        return output


def create_region(federation: LocalFederation, directory: Path, starter: ProcessStarter, *ca_options: str) -> Release:
    ctl = Ctl.at(federation, "global", SOUVERIX_SERVER_NAME=SERVER_NAMES[REGION])
    release, parent_ca = Release(REGION, directory, starter, ctl), federation.certificates.authority("global")
    ctl("pki", "issue-ca", REGION, "--ca-dir", parent_ca, "--out", directory / "ca", *ca_options)
    parent = load_config(federation.config_path("global"))
    release.settings |= {
        "trust": {"root_public_key": parent.trust.root_public_key},
        "parent": {"controller": parent.controller.id, "addresses": federation.addresses("global")},
        "log": {"lease_ttl_s": parent.log.lease_ttl_s},
        "backup": {"encrypt_to": parent.backup.encrypt_to},
    }
    shutil.copy(federation.directory / "offline" / "backup-key.txt", directory)
    return release


def create_root(directory: Path, starter: ProcessStarter) -> Release:
    """Creates a root release and its offline keys by hand, as the guide does."""
    alice, offline, keys, ca = (directory / name for name in ("alice", "offline", "keys", "ca"))
    ctl = Ctl("", SOUVERIX_TLS=str(alice), SOUVERIX_PRINCIPAL="", SOUVERIX_SERVER_NAME=SERVER_NAMES["global"])
    release, root_key = Release("global", directory, starter, ctl), offline / "root-key.pem"
    (directory / "passphrase").write_text("a passphrase for the root CA")
    passphrase = f"--passphrase-file={directory}/passphrase"
    ctl("pki", "init", f"--trust-domain={TRUST_DOMAIN}", passphrase, "--out", offline)
    ctl("pki", "issue-ca", "global", "--ca-dir", offline, passphrase, "--out", ca)
    ctl("pki", "issue", "user", "alice", "--ca-dir", ca, "--out", alice)
    run_controller("keygen", "--out", root_key)
    run_controller(
        *("genesis", "--root-key", root_key, "--key", keys / "signing-key.pem"),
        *("--controller=global-control", "--domain=global", "--out", keys / "genesis.bin"),
    )
    printed = ctl("backup", "new-key", offline / "backup-key.txt").out
    shutil.copy(offline / "backup-key.txt", directory)
    release.settings |= {
        "trust": {"root_public_key": Ed25519Signer.load(root_key).public_key.hex()},
        "access": {"admins": ["user:alice"]},
        "backup": {"encrypt_to": re.findall(r"age1\w+", printed)[0]},
    }
    return release


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[LocalFederation]:
    with LocalFederation(tmp_path / "parent", [DomainPlan("global", log="sqlite")]) as running:
        running.start_all()
        yield running


@pytest.fixture
def release(federation: LocalFederation, tmp_path: Path, start_process: ProcessStarter) -> Release:
    """A registered release, whose policy `before` has reached the parent."""
    release = create_region(federation, tmp_path / "first", start_process)
    Ctl.at(federation, "global")(
        *("federation", "register-child", REGION, "--parent=global", "--level=regional"),
        *(f"--public-key={release.public_key}", f"--ca-cert={release.directory}/ca/ca.pem"),
    )
    release.start()
    write_policy(federation, release, "before")
    return release


def write_policy(federation: LocalFederation, release: Release, name: str) -> None:
    eventually(lambda: release.ctl("create", "policy", f"{REGION}/{name}", f"--config=app:{name}=1"))
    eventually(lambda: Ctl.at(federation, "global")("get", "policy", f"{REGION}/{name}"))


def test_a_stolen_release_is_replaced_while_it_keeps_running(
    federation: LocalFederation, release: Release, tmp_path: Path, start_process: ProcessStarter
) -> None:
    root = Ctl.at(federation, "global")
    replacement = create_region(federation, tmp_path / "second", start_process, f"--generation={int(time.time())}")
    [command] = read_commands("deploy/controllers.md#replace-a-registered-child")
    command = command.replace("PUBLIC_KEY", replacement.public_key)
    root(*shlex.split(command.replace("ca-region-a", f"{replacement.directory}/ca"))[1:])

    replacement.start()

    write_policy(federation, replacement, "after")
    replacement.ctl("get", "policy", f"{REGION}/before")
    eventually(lambda: replacement.ctl("create", "token", REGION, "--user=bob"))

    @eventually
    def _() -> None:
        assert "withdrawn CA" in root("get", "attention", "--kind=revoked-caller", "-o", "json").out


def test_a_release_is_restored_after_a_ca_rotation_and_every_pod_prints_the_proof(
    federation: LocalFederation, release: Release
) -> None:
    root = Ctl.at(federation, "global")
    # The rotation finishes only if the pods renew their certificates.
    for step in ("start", "switch", "finish"):
        eventually(partial(root, "pki", "rotation", step, REGION))
    release.ctl("backup", "create", "--out", release.directory / "region-a.backup")
    federation.processes["global/r1"].stop()
    release.stop()
    shutil.rmtree(release.directory / "volumes")

    release.start(maintenance=True)
    for pod in release.pods:
        release.follow_guide("restore-a-release", pod)
    release.start()

    grant = ("create", "token", REGION, "--user=bob")
    assert "RESTORE_PROOF_REQUIRED" in eventually(lambda: release.ctl(*grant, code=4)).err
    for pod in release.pods:
        proof = eventually(partial(release.follow_guide, "print-the-restore-proof", pod))
        release.ctl(*grant, f"--restore-proof={proof.strip()}")
    federation.start_controller("global")
    write_policy(federation, release, "after")


def test_a_root_release_gets_new_keys_although_its_secrets_keep_the_stolen_ones(
    tmp_path: Path, start_process: ProcessStarter
) -> None:
    root = create_root(tmp_path, start_process)
    first, second = root.pods
    root.start(maintenance=True, replicas=1)
    root.follow_guide("bootstrap-a-root-release", first)
    root.start(replicas=1)
    eventually(lambda: root.ctl("create", "policy", "global/before", "--config=app:before=1"))
    root.ctl("backup", "create", "--out", tmp_path / "global.backup")
    root.stop()
    shutil.rmtree(tmp_path / "volumes")
    stolen_user = (tmp_path / "alice").rename(tmp_path / "stolen")

    root.start(maintenance=True, replicas=1)
    root.follow_guide("replace-a-root-releases-keys", first)
    root.start(replicas=1)
    eventually(lambda: root.ctl("get", "policy", "global/before"))
    proof = eventually(partial(root.follow_guide, "print-the-restore-proof", first)).strip()
    confirm = ("federation", "confirm-membership", "--reason=stolen", "--yes")
    eventually(lambda: root.ctl(*confirm, f"--restore-proof={proof}"))
    root.ctl("backup", "create", "--out", tmp_path / "region-a.backup")
    root.start(maintenance=True)
    root.follow_guide("restore-a-release", second)
    root.start()
    root.stop_first_pod()

    eventually(lambda: root.ctl("create", "policy", "global/after", "--config=app:after=1"))
    root.ctl("create", "token", "global", "--user=bob")
    assert "compromised CA" in root.ctl.run("--tls", stolen_user, "get", "policies").err
    assert (tmp_path / "offline" / "last-domain-ca.pem").exists()
