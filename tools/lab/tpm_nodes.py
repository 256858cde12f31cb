"""Real agents with their keys in a simulated TPM. The domain's controller must hold its CA's key."""

import sys
from pathlib import Path

from souverix.v1 import endorsement_pb2
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.processes import RunningProcess
from tools.lab.swtpm import Swtpm
from tools.lab.waiting import DEADLINE_S


def list_tpm(federation: LocalFederation, domain: str, node: str, tpm: Swtpm) -> None:
    """Registers a TPM in a domain, even if its node already exists."""
    entry = endorsement_pb2.EndorsementKeySpec(fingerprint=tpm.fingerprints[0], node=node)
    request = endorsement_pb2.ImportEndorsementKeysRequest(domain=domain, entries=[entry], replace=True)
    with Clients(federation.address(domain), federation.client_tls(domain)) as clients:
        clients.stub.ImportEndorsementKeys(request, timeout=DEADLINE_S)


def enroll_by_tpm(federation: LocalFederation, domain: str, node: str, tpm: Swtpm) -> Path:
    """Registers a TPM, and enrolls with it. Returns the certificate directory. Raises `RuntimeError`."""
    list_tpm(federation, domain, node, tpm)
    tls = federation.directory / f"agent-{node}" / "tls"
    command = [
        *(sys.executable, "-P", "-m", "souverix.node.main", "enroll"),
        *("--tpm-device", str(tpm.path), "--tls", str(tls), "--wait", str(DEADLINE_S)),
        *("--controller", federation.enrollment_address(domain)),
        *("--root-fingerprint", federation.certificates.root_fingerprint),
    ]
    running = federation.start_program(f"{node}-enroll", command)
    if running.process.wait(2 * DEADLINE_S):
        raise RuntimeError(running.log_path.read_text())
    return tls


def start_tpm_agent(
    federation: LocalFederation, domain: str, node: str, tpm: Swtpm, *options: str, server: str = ""
) -> RunningProcess:
    """Like `LocalFederation.start_agent`, but enrolls the node with its TPM before the first start."""
    tls = federation.directory / f"agent-{node}" / "tls"
    if not tls.exists():
        enroll_by_tpm(federation, domain, node, tpm)
    options += ("--enrollment", federation.enrollment_address(domain))
    return federation.start_agent(domain, node, *options, server=server, tls=tls)
