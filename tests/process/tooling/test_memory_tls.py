"""In-memory TLS accepts and rejects the same peers as real gRPC."""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.trust.channels import ClientTls, ListenerTls
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tests.support.confinement import use_memory_grpc
from tools.lab.channels import open_channel

Call = Callable[[ClientTls | None], Awaitable[bytes]]


@pytest.fixture(params=["memory", "sockets"])
async def presented_chain(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, certificate_tree: CertificateTree
) -> AsyncIterator[Call]:
    """Calls a server that requires a client certificate, and returns the certificates that the server saw."""

    async def echo_chain(_: bytes, context: Any) -> bytes:
        auth = context.auth_context()
        return b"".join([*auth["x509_pem_cert"], *auth["x509_pem_cert_chain"]])

    async def call(tls: ClientTls | None) -> bytes:
        async with open_channel(f"127.0.0.1:{port}", (), tls) as channel:
            method: Any = channel.unary_unary("/test/Chain")
            return bytes(await method(b""))

    if request.param == "memory":
        use_memory_grpc(monkeypatch)
    server = grpc.aio.server()
    methods: dict[str, Any] = {"Chain": grpc.unary_unary_rpc_method_handler(echo_chain)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", methods)])
    listener = ListenerTls(ReloadedCredentials(certificate_tree.controller("global")))
    port = server.add_secure_port("127.0.0.1:0", listener.credentials())
    await server.start()
    yield call
    await server.stop(None)


def client_of(tree: CertificateTree, **options: Any) -> ClientTls:
    credentials = tree.leaf("global", Kind.USER, "alice", **options).read()
    return ClientTls.from_credentials(credentials, credentials.controller_name())


async def test_the_server_sees_the_client_chain(presented_chain: Call, certificate_tree: CertificateTree) -> None:
    tls = client_of(certificate_tree)
    assert await presented_chain(tls) == tls.chain_pem


@pytest.mark.parametrize(
    "case", ["plaintext", "anonymous", "expired", "foreign client", "foreign server", "wrong name"]
)
async def test_handshake_fails_with_invalid_credentials(
    case: str, presented_chain: Call, certificate_tree: CertificateTree, tmp_path: Path
) -> None:
    valid, foreign = client_of(certificate_tree), client_of(CertificateTree(tmp_path))
    tls = {
        "plaintext": None,
        "anonymous": replace(valid, key_pem=None, chain_pem=None),
        "expired": client_of(
            certificate_tree, at=certificate_tree.made_at - timedelta(minutes=2), lifetime=timedelta(minutes=1)
        ),
        "foreign client": replace(foreign, roots_pem=valid.roots_pem),
        "foreign server": replace(valid, roots_pem=foreign.roots_pem),
        "wrong name": replace(valid, server_name="other.example"),
    }[case]
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        await presented_chain(tls)
    assert exc_info.value.code() is grpc.StatusCode.UNAVAILABLE
