"""Benchmark: the memory of an agent with its keys in a TPM (swtpm), beside one with its keys in files.

Each agent is linked and attested, and has decrypted a secret.
"""

from __future__ import annotations

import compileall
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import grpc

import souverix
from souverix.trust.identity import Kind
from souverix.v1 import attestation_pb2
from souverix.v1.attestation_pb2_grpc import AttestationServiceStub
from tools.benchmarks.report import RUNS, report, rounded, say
from tools.benchmarks.resident import cost
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.swtpm import Swtpm
from tools.lab.tpm_nodes import start_tpm_agent
from tools.lab.waiting import DEADLINE_S, wait_until

ZONE = "edge-zone-a1"
SECRET = "correct horse"  # noqa: S105 an example
MIB = 1024 * 1024

#: Until the work after a start is done, such as the first SBOM.
SETTLE_S = 45.0


def run() -> dict[str, Any]:
    """Returns the resident memory in MiB. `more_mib` may be 5 at most."""
    # A process that has compiled modules keeps some of the memory.
    compileall.compile_dir(Path(souverix.__file__).parent, quiet=1)
    with ExitStack() as stack:
        # Secrets in clear need tmpfs.
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        federation = LocalFederation(
            directory / "federation",
            [DomainPlan(ZONE, log="sqlite")],
            lease_ttl_s=30.0,
            secured=True,
            admins=["user:operator"],
            enrolling=[ZONE],
        )
        stack.enter_context(federation).start_all()
        _ctl(federation, "set", "attestation-policy", ZONE, "--pin", "agent.program")
        pairs = []
        for number in range(RUNS):
            in_tpm, in_files = f"tpm-{number}", f"files-{number}"
            settings = directory / f"{in_tpm}.toml"
            settings.write_text(f'secrets_directory = "{directory / in_tpm}"\n')
            tpm = stack.enter_context(Swtpm())
            first = start_tpm_agent(federation, ZONE, in_tpm, tpm, "--config", str(settings))
            pairs.append((first, federation.start_agent(ZONE, in_files)))
            _put_to_work(federation, in_tpm, by_quote=True)
            _put_to_work(federation, in_files, by_quote=False)
        say(f"tpm-agent: {2 * RUNS} agents settle for {SETTLE_S:g} s")
        time.sleep(SETTLE_S)
        tpm_mib, files_mib = (
            [cost(agent.pid).resident_bytes / MIB for agent in agents]
            for agents in zip(*pairs, strict=True)
        )
    more_mib = rounded(statistics.median(tpm_mib) - statistics.median(files_mib))
    return report("tpm-agent", "MiB", tpm_mib, {"keys in files": files_mib}, more_mib=more_mib)


def _put_to_work(federation: LocalFederation, node: str, *, by_quote: bool) -> None:
    def is_attested() -> bool:
        with federation.channel(ZONE) as channel, suppress(grpc.RpcError):
            request = attestation_pb2.GetAttestationRequest(name=f"nodes/{node}")
            reply = AttestationServiceStub(channel).GetAttestation(request, timeout=DEADLINE_S)
            found = reply.attestation.attestation
            return bool(found.public_key) and found.HasField("tpm") == by_quote
        return False

    wait_until(is_attested, f"{node} is attested")
    _ctl(federation, "set", "desired-state", node, "--secret", "password=-")
    _ctl(federation, "command", "apply-desired", node)
    applied = federation.directory / f"agent-{node}" / "config"
    wait_until(
        lambda: any(SECRET in file.read_text() for file in applied.glob("*.json")),
        f"{node} has its secret",
    )


def _ctl(federation: LocalFederation, *arguments: str) -> None:
    tls = federation.certificates.leaf(ZONE, Kind.USER, "operator")
    command = [
        str(Path(sys.executable).with_name("souverixctl")),
        "--server",
        federation.server(ZONE),
        "--tls",
        str(tls),
    ]
    subprocess.run([*command, *arguments], input=SECRET.encode(), stdout=sys.stderr, check=True)
