"""A real controller whose keys are in SoftHSM, and the commands of the guide."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import grpc
import pytest
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from controller.config.file import load_config
from controller.config.named_files import named_files
from controller.features.enrollment.renewal import ISSUES_BURST
from controller.pki.key_store import AUTHORITY, KeyStore
from souverix.agent.v1 import renewal_pb2, renewal_pb2_grpc
from souverix.trust import renewal
from souverix.trust.authority import new_request
from souverix.trust.certificates import parse_der, to_der, verify_chain
from souverix.trust.channels import ClientTls
from souverix.trust.evidence.envelopes import read_envelope, signed_by
from souverix.trust.evidence.keys import is_supported
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from tests.forked_programs import CONSTANTS
from tests.operator_shell import commands_on
from tests.process.joined_fleet import Fleet
from tests.softhsm import PIN, SoftHsm, halted_module, softhsm_in
from tools.lab.waiting import DEADLINE_S, wait_until

REASON = "AUTHORITY_KEY_UNAVAILABLE"
THREAD_WAIT = "souverix.pkcs11.process.THREAD_WAIT_S"
AGENT = "souverix.node.main"
INIT = ("init", "global", "--trust-domain", "fleet.example", "--admin", "alice")


@pytest.fixture
def fleet(hsm: SoftHsm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    monkeypatch.setitem(CONSTANTS, "controller.features.access.authority_key.CHECK_INTERVAL_S", 0.3)
    monkeypatch.setitem(CONSTANTS, "controller.features.enrollment.renewal.RENEWABLE_AT", 0)
    monkeypatch.setitem(CONSTANTS, "souverix.pkcs11.process.HUNG_S", 600)
    # A signature can include the start of a process, and a slow machine is no slow PKCS#11 token.
    monkeypatch.setitem(CONSTANTS, THREAD_WAIT, DEADLINE_S)
    monkeypatch.setitem(CONSTANTS, "controller.pki.signing_queue.MAX_WAIT_S", DEADLINE_S)
    fleet = Fleet(tmp_path)
    options = ("--offline-dir", tmp_path / "offline", "--authority-key", str(hsm.uri("global")))
    token = fleet.install("global", *INIT, *options).stdout
    try:
        fleet.start("global")
        fleet.ctl("auth", "join", token.strip())
        yield fleet
    finally:
        for process in fleet.processes.values():
            process.stop()


def issued(fleet: Fleet, node: str) -> Credentials:
    """Credentials that the controller's authority has issued earlier."""
    now, key = datetime.now(UTC), new_tls_key()
    authority = store_of(fleet, "global").authority(now)
    assert authority is not None
    leaf = authority.issue(key.public_key(), Kind.NODE, node, now)
    return Credentials(key, (leaf, *authority.intermediates), authority.certificates[-1:])


def store_of(fleet: Fleet, domain: str) -> KeyStore:
    return KeyStore(load_config(fleet.settings(domain)).controller.data_dir)


def renew(fleet: Fleet, own: Credentials) -> bool:
    """Asks as an agent does. The answer must be a valid certificate, or the error of the PKCS#11 token."""
    request = new_request(new_tls_key())
    asked = renewal_pb2.RenewCertificateRequest(
        certificate=to_der(own.leaf), request=request, signature=renewal.sign(own.key, b"", request)
    )
    address, tls = f"localhost:{fleet.ports['global--port']}", ClientTls.of(own, None)
    name = [("grpc.ssl_target_name_override", own.controller_name())]
    with grpc.secure_channel(address, tls.channel_credentials(), name) as channel:
        call = renewal_pb2_grpc.RenewalServiceStub(channel).RenewCertificate.future(
            asked, DEADLINE_S
        )
        if call.code() is grpc.StatusCode.UNAVAILABLE and "PKCS#11" in call.details():
            return False
        chain = [parse_der(each) for each in call.result().issued.certificates]
    return verify_chain(chain, own.roots, datetime.now(UTC)).identity == own.identity


def item(fleet: Fleet) -> str:
    return fleet.ctl("get", "attention", "--kind", "authority-key-failing", "-o", "json").stdout


def test_only_issuing_stops_while_the_hsm_is_gone_or_hangs(fleet: Fleet, hsm: SoftHsm) -> None:
    directory, settings = fleet.directory, fleet.settings("global")
    nodes = [issued(fleet, f"n{number}") for number in range(20)]
    join = ("join", "--token-file", fleet.token("edge", "--node", "edge"))
    fleet.run(AGENT, *join, "--config", directory / "edge.toml", "--state-dir", directory / "edge")
    fleet.start("edge", AGENT, directory / "edge.toml")

    def goes_on(policy: str) -> None:
        fleet.ctl("create", "policy", f"global/{policy}", "--target-version", "1", "--yes")
        wait_until(lambda: "LIVE" in fleet.ctl("get", "nodes").stdout, "the node")
        assert "SUCCEEDED" in fleet.ctl("command", "ping", "edge", "--wait").stdout

    with ThreadPoolExecutor(4) as threads:
        renewals = threads.map(lambda own: renew(fleet, own), nodes)
        next(renewals)
        with hsm.removed():
            list(renewals)
            wait_until(lambda: "is not present" in item(fleet), "the item")
            # Failures do not count against the machine's rate.
            assert not any(renew(fleet, nodes[0]) for _ in range(ISSUES_BURST + 1))
            child = ("join", "--token-file", fleet.token("zone", "--child", "zone"))
            assert REASON in fleet.install("first-try", *child, "--wait", "0", code=1).stderr
            fleet.processes["global"].stop()
            with pytest.MonkeyPatch.context() as patch:
                patch.delitem(CONSTANTS, THREAD_WAIT)  # This process must give up on a hung module.
                fleet.start("global")
            fleet.run("controller.main", "health", "--config", settings, "--wait", "90")
            wait_until(lambda: "is not present" in item(fleet), "the item, without traffic")
            goes_on("gone")
            doctor = fleet.run("controller.main", "doctor", "--config", settings, code=1)
            assert "is not present" in " ".join(doctor.stdout.split())

    wait_until(lambda: "PKCS#11" not in item(fleet), "the end of the item, without traffic")
    wait_until(lambda: renew(fleet, nodes[0]), "a renewal")
    fleet.install("zone", *child, "--authority-key", str(hsm.uri("zone")))
    for domain in ("global", "zone"):
        assert b"PRIVATE KEY" not in store_of(fleet, domain).shared.entries[AUTHORITY]

    controller = fleet.processes["global"]
    wait_until(lambda: renew(fleet, nodes[1]), "a renewal")
    with halted_module(controller.pid):
        goes_on("hung")
        wait_until(lambda: "does not answer" in controller.log_path.read_text(), "the log line")
        controller.process.terminate()
        assert controller.process.wait(DEADLINE_S) == 0

    for_backups = [each.path for each in named_files(load_config(settings))]
    for path in filter(Path.is_file, (*for_backups, *fleet.files("global"), controller.log_path)):
        assert PIN.encode() not in path.read_bytes(), path


def test_the_commands_of_the_guide(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    with softhsm_in(tmp_path, monkeypatch) as hsm:
        script = "".join(commands_on("how-to/keep-keys-in-an-hsm.md"))
        subprocess.run(["bash", "-exc", script], cwd=tmp_path, check=True)
        signer = load_pem_public_key((tmp_path / "release.pub").read_bytes())
        assert is_supported(signer)
        assert signed_by(read_envelope((tmp_path / "gw-2.json").read_bytes()), signer)

        ctl, offline = Fleet(tmp_path).ctl, tmp_path / "offline"
        issue = ("pki", "issue-ca", "global", "--authority", offline, "--out", tmp_path / "ca")
        same = ctl(*issue, "--key-uri", str(hsm.uri("root-authority")), code=1)
        assert "name another object" in same.stderr
        ctl(*issue, "--key-uri", str(hsm.uri("second")))
        keys = ("--old-key", offline / "root-key.pem", "--new-key", str(hsm.uri("signer")))
        files = ("--genesis", tmp_path / "etc/global-genesis.bin", "--out", tmp_path / "chain")
        ctl("pki", "root", "succeed", *keys, *files)
    private = [each.name for each in tmp_path.rglob("*.pem") if b"PRIVATE" in each.read_bytes()]
    assert private == ["identity.pem"]
