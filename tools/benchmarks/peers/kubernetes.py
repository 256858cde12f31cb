"""A kube-apiserver with mTLS and RBAC. Its etcd has the same version and options as a controller's."""

import itertools
import json
import secrets
import ssl
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http import HTTPStatus
from http.client import HTTPSConnection
from typing import Any

from cryptography.x509.oid import NameOID

from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from tools.benchmarks.deployment import CALL_TIMEOUT_S, Deployment, cpu_s
from tools.benchmarks.growth.common import REST_S, TIMEOUT_S
from tools.benchmarks.operations import node_labels, summarize_calls
from tools.benchmarks.reports import ROOT, Figures
from tools.install import program_path
from tools.lab.layout import OPERATOR
from tools.lab.processes import RunningProcess, free_port
from tools.lab.waiting import wait_until

_HOST = "127.0.0.1"
_ETCD = "kubernetes"
_RBAC = "/apis/rbac.authorization.k8s.io/v1"


@contextmanager
def start_api_server(deployment: Deployment) -> Iterator[ApiServer]:
    """Starts the server and its etcd, and waits until they are at rest. The deployment provides the certificates."""
    certificates, port, admin_token = deployment.certificates, free_port(()), secrets.token_hex()
    identity = TrustFiles.in_directory(certificates.leaf(ROOT, Kind.CONTROLLER, "kube-apiserver")).certificate
    tokens = deployment.directory / "kubernetes-tokens.csv"
    tokens.write_text(f"{admin_token},admin,admin,system:masters\n")
    command = [
        str(program_path("kubernetes")),
        f"--etcd-servers=http://{deployment.etcd_endpoint(_ETCD)}",
        f"--bind-address={_HOST}",
        f"--secure-port={port}",
        # The server refuses to advertise a loopback address, and the host may have no other.
        "--advertise-address=192.0.2.1",
        "--endpoint-reconciler-type=none",
        f"--tls-cert-file={identity}",
        f"--tls-private-key-file={identity}",
        # The server verifies a client's chain on every request. As in most clusters, the chain has a single CA.
        f"--client-ca-file={certificates.authority_file(ROOT)}",
        f"--token-auth-file={tokens}",
        "--authorization-mode=RBAC",
        "--service-account-issuer=https://benchmark",
        f"--service-account-key-file={identity}",
        f"--service-account-signing-key-file={identity}",
        "--service-cluster-ip-range=10.96.0.0/16",
    ]
    with ExitStack() as stack:
        stack.callback(deployment.start_etcd_member(_ETCD, [_ETCD]).stop)
        process = deployment.start_program("kube-apiserver", command)
        stack.callback(process.stop)
        server = ApiServer(process, port, TrustFiles.in_directory(certificates.leaf(ROOT, Kind.USER, OPERATOR)))
        wait_until(server.is_ready, "kube-apiserver is ready", TIMEOUT_S)
        server.authorize_user(admin_token)
        time.sleep(REST_S)
        yield server


class ApiServer:
    """A running server, and a user who sends it JSON over HTTP/1.1. Methods raise `RuntimeError` if it fails."""

    def __init__(self, process: RunningProcess, port: int, user: TrustFiles) -> None:
        self._process = process
        self._port = port
        self._user = user
        self._tls = ssl.create_default_context(cafile=user.roots)
        self._tls.load_cert_chain(user.certificate, user.key)
        self._node_numbers = itertools.count()

    def is_ready(self) -> bool:
        """Returns whether the server accepts requests."""
        if self._process.process.poll() is not None:
            raise RuntimeError(f"kube-apiserver has exited: {self._process.log_path.read_text()}")
        try:
            with self._connect(self._tls) as connection:
                connection.request("GET", "/readyz")
                return connection.getresponse().status == HTTPStatus.OK
        except OSError:
            return False

    def authorize_user(self, admin_token: str) -> None:
        """Binds the user to a role that can create nodes. Membership in `system:masters` would bypass RBAC."""
        [name] = self._user.read().leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        metadata = {"name": "node-creator"}
        role = {"metadata": metadata, "rules": [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["create"]}]}
        binding = {
            "metadata": metadata,
            "roleRef": {"kind": "ClusterRole", **metadata},
            "subjects": [{"kind": "User", "name": name.value}],
        }
        headers = {"Authorization": f"Bearer {admin_token}"}
        with self._connect(ssl.create_default_context(cafile=self._user.roots)) as connection:
            _create(connection, f"{_RBAC}/clusterroles", role, headers)
            _create(connection, f"{_RBAC}/clusterrolebindings", binding, headers)

    def create_nodes(self, count: int, clients: int) -> Figures:
        """Returns the server's CPU time per node, the median latency and the rate. TLS handshakes do not count."""
        waiting = iter(list(itertools.islice(self._node_numbers, count)))
        latencies_s: list[float] = []

        def create_some(connection: HTTPSConnection) -> None:
            for number in waiting:
                node = {"metadata": {"name": f"created-{number}", "labels": node_labels(number)}}
                sent_s = time.perf_counter()
                _create(connection, "/api/v1/nodes", node, {})
                latencies_s.append(time.perf_counter() - sent_s)

        with ExitStack() as stack, ThreadPoolExecutor(clients) as threads:
            connections = [stack.enter_context(self._connect(self._tls)) for _ in range(clients)]
            before_cpu_s, began_s = cpu_s(self._process), time.perf_counter()
            list(threads.map(create_some, connections))
            took_s, used_cpu_s = time.perf_counter() - began_s, cpu_s(self._process) - before_cpu_s
        return {"server_ms": used_cpu_s / count * 1000} | summarize_calls(latencies_s, took_s)

    @contextmanager
    def _connect(self, tls: ssl.SSLContext) -> Iterator[HTTPSConnection]:
        with closing(HTTPSConnection(_HOST, self._port, timeout=CALL_TIMEOUT_S, context=tls)) as connection:
            connection.connect()
            yield connection


def _create(connection: HTTPSConnection, path: str, resource: Mapping[str, Any], headers: Mapping[str, str]) -> None:
    connection.request("POST", path, json.dumps(resource), {"Content-Type": "application/json", **headers})
    response = connection.getresponse()
    body = response.read()
    if response.status != HTTPStatus.CREATED:
        raise RuntimeError(f"POST {path} failed with status {response.status}: {body.decode()}")
