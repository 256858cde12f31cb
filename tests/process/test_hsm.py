"""A real controller with keys in SoftHSM, and the commands in the hardware guide."""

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
from controller.config.referenced_files import list_referenced_files
from controller.features.enrollment.renewal import ISSUES_BURST
from controller.pki.key_store import CA_ENTRY, KeyStore
from souverix.agent.v1 import renewal_pb2, renewal_pb2_grpc
from souverix.trust import renewal
from souverix.trust.ca import new_csr
from souverix.trust.certificates import parse_der, to_der, verify_chain
from souverix.trust.channels import ClientTls
from souverix.trust.evidence.envelopes import is_envelope_signed_by, read_envelope
from souverix.trust.evidence.keys import is_supported
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from tests.process.ctl import Ctl, run_controller
from tests.support.processes.forked_programs import CONSTANTS
from tests.support.processes.operator_shell import read_shell_blocks
from tests.support.processes.softhsm import PIN, SoftHsm, create_softhsm, halted_module
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

REASON = "CA_KEY_UNAVAILABLE"
THREAD_WAIT = "souverix.pkcs11.process.THREAD_WAIT_S"


@pytest.fixture
def federation(hsm: SoftHsm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalFederation]:
    monkeypatch.setitem(CONSTANTS, "controller.features.access.ca_key.CHECK_INTERVAL_S", 0.3)
    monkeypatch.setitem(CONSTANTS, "controller.features.enrollment.renewal.EARLIEST_RENEWAL_FRACTION", 0)
    monkeypatch.setitem(CONSTANTS, "souverix.pkcs11.process.WORKER_TIMEOUT_S", 600)
    # Signing can include starting a process, which must not cause a PKCS#11 timeout on a slow machine.
    monkeypatch.setitem(CONSTANTS, THREAD_WAIT, DEADLINE_S)
    monkeypatch.setitem(CONSTANTS, "controller.pki.signing_queue.MAX_WAIT_S", DEADLINE_S)
    plans = [
        DomainPlan("global", log="sqlite", install_options=[f"--ca-key={hsm.uri('global')}"]),
        DomainPlan("zone", "global", log="sqlite"),
    ]
    with LocalFederation(tmp_path / "federation", plans) as federation:
        federation.start_controller("global")
        federation.wait_for_leader("global")
        yield federation


def issue_credentials(federation: LocalFederation, node: str) -> Credentials:
    """Credentials that the controller's CA has issued earlier."""
    now, key = datetime.now(UTC), new_tls_key()
    authority = store_of(federation, "global").load_ca(now)
    assert authority is not None
    leaf = authority.issue(key.public_key(), Kind.NODE, node, now)
    return Credentials(key, (leaf, *authority.intermediates), authority.certificates[-1:])


def store_of(federation: LocalFederation, domain: str) -> KeyStore:
    return KeyStore(federation.data_dir(domain))


def renew(federation: LocalFederation, own: Credentials) -> bool:
    """Requests a renewal as an agent does. The result must be a valid certificate or a PKCS#11 error."""
    request = new_csr(new_tls_key())
    asked = renewal_pb2.RenewCertificateRequest(
        certificate=to_der(own.leaf), request=request, signature=renewal.sign(own.key, b"", request)
    )
    address, tls = federation.address("global"), ClientTls.from_credentials(own, None)
    name = [("grpc.ssl_target_name_override", own.controller_name())]
    with grpc.secure_channel(address, tls.channel_credentials(), name) as channel:
        call = renewal_pb2_grpc.RenewalServiceStub(channel).RenewCertificate.future(asked, DEADLINE_S)
        if call.code() is grpc.StatusCode.UNAVAILABLE and "PKCS#11" in call.details():
            return False
        chain = [parse_der(certificate) for certificate in call.result().issued.certificates]
    return verify_chain(chain, own.roots, datetime.now(UTC)).identity == own.identity


def item(federation: LocalFederation) -> str:
    return Ctl.at(federation, "global")("get", "attention", "--kind", "ca-key-failing", "-o", "json").out


def test_hsm_outage_blocks_only_certificate_issuance(federation: LocalFederation, hsm: SoftHsm) -> None:
    ctl, settings = Ctl.at(federation, "global"), federation.config_path("global")
    nodes = [issue_credentials(federation, f"n{number}") for number in range(20)]
    federation.start_agent("global", "edge")

    def goes_on(policy: str) -> None:
        ctl("create", "policy", f"global/{policy}", "--version", "app=1", "--yes")
        wait_until(lambda: "LIVE" in ctl("get", "nodes").out, "the node")
        assert "SUCCEEDED" in ctl("command", "ping", "edge", "--wait").out

    with ThreadPoolExecutor(4) as threads:
        renewals = threads.map(lambda own: renew(federation, own), nodes)
        next(renewals)
        with hsm.removed():
            list(renewals)
            wait_until(lambda: "is not present" in item(federation), "the item")
            # Failures do not count against the machine's rate limit.
            assert not any(renew(federation, nodes[0]) for _ in range(ISSUES_BURST + 1))
            token = ctl("create", "token", "--child", "zone", "-o", "json").json["fullToken"]
            join = ("join", token, "--log=sqlite", *federation.host_options("zone"))
            assert REASON in run_controller(*join, "--wait", "0", code=1).err
            federation.processes["global/r1"].stop()
            with pytest.MonkeyPatch.context() as patch:
                patch.delitem(CONSTANTS, THREAD_WAIT)  # This process must give up on a hung module.
                federation.start_controller("global")
            run_controller("health", "--config", settings, "--wait", "90")
            wait_until(lambda: "is not present" in item(federation), "the item, without traffic")
            goes_on("gone")
            doctor = run_controller("doctor", "--config", settings, code=1)
            assert "is not present" in " ".join(doctor.out.split())

    wait_until(lambda: "PKCS#11" not in item(federation), "the end of the item, without traffic")
    wait_until(lambda: renew(federation, nodes[0]), "a renewal")
    run_controller(*join, "--ca-key", str(hsm.uri("zone")))
    for domain in ("global", "zone"):
        assert b"PRIVATE KEY" not in store_of(federation, domain).shared.entries[CA_ENTRY]

    controller = federation.processes["global/r1"]
    wait_until(lambda: renew(federation, nodes[1]), "a renewal")
    with halted_module(controller.pid):
        goes_on("hung")
        wait_until(lambda: "timed out waiting for the PKCS#11 token" in controller.log_path.read_text(), "the log line")
        controller.process.terminate()
        assert controller.process.wait(DEADLINE_S) == 0

    for_backups = [file.path for file in list_referenced_files(load_config(settings))]
    for path in filter(Path.is_file, (*for_backups, *federation.host_dir("global").rglob("*"), controller.log_path)):
        assert PIN.encode() not in path.read_bytes(), path


def test_documented_commands_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    with create_softhsm(tmp_path, monkeypatch) as hsm:
        script = "".join(read_shell_blocks("security/hsm.md"))
        subprocess.run(["bash", "-exc", script], cwd=tmp_path, check=True)
        signer = load_pem_public_key((tmp_path / "release.pub").read_bytes())
        assert is_supported(signer)
        assert is_envelope_signed_by(read_envelope((tmp_path / "gw-2.json").read_bytes()), signer)

        ctl, offline = Ctl("", **os.environ), tmp_path / "offline"
        issue = ("pki", "issue-ca", "global", "--ca-dir", offline, "--out", tmp_path / "ca")
        same = ctl(*issue, "--key-uri", str(hsm.uri("root-authority")), code=1)
        assert "specify a different object" in same.err
        ctl(*issue, "--key-uri", str(hsm.uri("second")))
        keys = ("--old-key", offline / "root-key.pem", "--new-key", str(hsm.uri("signer")))
        files = ("--genesis", tmp_path / "etc/global-genesis.bin", "--out", tmp_path / "chain")
        ctl("pki", "root", "rotate", *keys, *files)
    private = [path.name for path in tmp_path.rglob("*.pem") if b"PRIVATE" in path.read_bytes()]
    assert private == ["identity.pem"]
