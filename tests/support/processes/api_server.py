"""A Kubernetes API server without nodes. It validates and stores objects, but runs no pods."""

import subprocess
from pathlib import Path

from tests.conftest import find_program
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter, free_port

TOKEN = "secret"

TENANT = "tenant"
"""The name and token of a user who has no permissions until a test grants them."""


def start_api_server(start_process: ProcessStarter, etcd_binary: Path, directory: Path) -> str:
    """Returns the server's URL when it is ready. `TOKEN` has all permissions."""
    etcd = EtcdProcess(start_process, etcd_binary, directory / "etcd")
    etcd.start()
    key, port = directory / "accounts.key", free_port()
    subprocess.run(["openssl", "genpkey", "-quiet", "-algorithm", "RSA", "-out", key], check=True)
    tokens = directory / "tokens"
    tokens.write_text(f'{TOKEN},admin,admin,"system:masters"\n{TENANT},{TENANT},{TENANT}\n')
    command: list[str | Path] = [
        find_program("kube-apiserver"),
        f"--etcd-servers=http://{etcd.endpoint}",
        "--bind-address=127.0.0.1",
        f"--secure-port={port}",
        f"--cert-dir={directory / 'certificates'}",
        "--service-account-issuer=https://test",
        f"--service-account-key-file={key}",
        f"--service-account-signing-key-file={key}",
        f"--token-auth-file={tokens}",
        "--authorization-mode=RBAC",
        "--service-cluster-ip-range=10.96.0.0/16",
        "--disable-admission-plugins=ServiceAccount",
    ]
    server = start_process("kube-apiserver", command)
    address = f"https://127.0.0.1:{port}"
    ready = ("curl", "--silent", "--fail", "--insecure", "--header", f"Authorization: Bearer {TOKEN}")

    def is_ready() -> bool:
        # The server creates its namespaces in the background, and may be ready before that.
        return all(
            subprocess.run([*ready, f"{address}/{path}"], capture_output=True).returncode == 0
            for path in ("readyz", "api/v1/namespaces/default")
        )

    server.wait_until(is_ready, "the API server is ready", within_s=120)
    return address
