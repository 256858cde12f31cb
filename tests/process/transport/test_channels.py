"""Authentication and certificate reloading for channels and listeners over real sockets."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import pytest
from cryptography import x509

from souverix.trust.ca import IssuingCa
from souverix.trust.channels import ClientTls, ListenerTls
from souverix.trust.files import Credentials, ReloadedCredentials, TrustFiles
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tools.lab.channels import open_channel, served_certificate

METHOD = "/trust.Test/Who"
PATIENCE_S = 60.0


async def _who(_: bytes, context: Any) -> bytes:
    found: bytes = context.auth_context().get("peer_spiffe_id", [b"nobody"])[0]
    return found


@asynccontextmanager
async def run_listener(files: TrustFiles, *, demand: bool = True) -> AsyncIterator[tuple[str, ReloadedCredentials]]:
    credentials = ReloadedCredentials(files)
    server = grpc.aio.server()
    handlers: dict[str, Any] = {"Who": grpc.unary_unary_rpc_method_handler(_who)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("trust.Test", handlers),))
    tls = ListenerTls(credentials, require_certificates=demand)
    port = server.add_secure_port("127.0.0.1:0", tls.credentials())
    await server.start()
    try:
        yield f"127.0.0.1:{port}", credentials
    finally:
        await server.stop(0)


async def call_whoami(address: str, tls: ClientTls | None) -> str:
    options = [("grpc.use_local_subchannel_pool", 1)]
    async with open_channel(address, options, tls) as channel:
        who: Any = channel.unary_unary(METHOD)
        answer: bytes = await who(b"", timeout=PATIENCE_S)
        return answer.decode()


async def connection_error(address: str, tls: ClientTls | None) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        await call_whoami(address, tls)
    assert exc_info.value.code() is grpc.StatusCode.UNAVAILABLE
    return exc_info.value.details() or ""


@pytest.fixture
def node(certificate_tree: CertificateTree) -> Credentials:
    return certificate_tree.leaf("edge-zone-a1", Kind.NODE, "n1").read()


async def test_peers_authenticate_each_other(certificate_tree: CertificateTree, node: Credentials) -> None:
    async with run_listener(certificate_tree.controller("edge-zone-a1")) as (address, _):
        for name in (node.controller_name(), None):
            assert await call_whoami(address, ClientTls.from_credentials(node, name)) == (
                "spiffe://souverix.test/edge-zone-a1/node/n1"
            )


async def test_controller_from_the_wrong_domain_is_rejected(
    certificate_tree: CertificateTree, node: Credentials
) -> None:
    for domain in ("edge-zone-a2", "region-a"):
        async with run_listener(certificate_tree.controller(domain)) as (address, _):
            message = await connection_error(address, ClientTls.from_credentials(node, node.controller_name()))
            assert "Hostname Verification" in message


async def test_sibling_cannot_impersonate_another_domains_controller(
    certificate_tree: CertificateTree, node: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even if the sibling's CA is compromised, because its name constraints exclude the name."""
    monkeypatch.setattr(IssuingCa, "_check_permitted", lambda *_: None)
    false_name = x509.DNSName(node.controller_name())
    monkeypatch.setattr(IssuingCa, "_server_names", lambda *_: [false_name])
    sibling = certificate_tree.leaf("edge-zone-a2", Kind.CONTROLLER, "edge-zone-a1-control")
    async with run_listener(sibling) as (address, _):
        message = await connection_error(address, ClientTls.from_credentials(node, node.controller_name()))
        assert "permitted subtree violation" in message


async def test_missing_or_untrusted_client_certificate_is_rejected(
    certificate_tree: CertificateTree, node: Credentials, tmp_path: Path
) -> None:
    stranger = CertificateTree(tmp_path, {"global": "", "region-a": "global"})
    alien = stranger.leaf("region-a", Kind.USER, "admin").read()
    mixed = Credentials(alien.key, alien.certificates, node.roots)
    known = certificate_tree.leaf("region-a", Kind.USER, "alice").read()
    async with run_listener(certificate_tree.controller("region-a")) as (address, _):
        name = node.controller_name(levels_up=1)
        await connection_error(address, None)
        await connection_error(address, ClientTls.from_credentials(mixed, name))
        assert await call_whoami(address, ClientTls.from_credentials(known, name))


async def test_expired_certificate_is_rejected(certificate_tree: CertificateTree, node: Credentials) -> None:
    brief = certificate_tree.leaf("region-a", Kind.USER, "alice", lifetime=timedelta(microseconds=1)).read()
    async with run_listener(certificate_tree.controller("region-a")) as (address, _):
        await connection_error(address, ClientTls.from_credentials(brief, node.controller_name(levels_up=1)))


async def test_listener_without_client_auth_accepts_anonymous_clients(
    certificate_tree: CertificateTree, node: Credentials
) -> None:
    files = certificate_tree.controller("edge-zone-a1")
    async with run_listener(files, demand=False) as (address, _):
        credentials = grpc.ssl_channel_credentials(root_certificates=node.roots_pem)
        options = [("grpc.ssl_target_name_override", node.controller_name())]
        async with grpc.aio.secure_channel(address, credentials, options=options) as channel:
            who: Any = channel.unary_unary(METHOD)
            assert await who(b"", timeout=PATIENCE_S) == b"nobody"


async def test_renewed_certificate_is_served_immediately_and_an_invalid_file_is_ignored(
    certificate_tree: CertificateTree, node: Credentials
) -> None:
    files = certificate_tree.controller("edge-zone-a1")
    async with run_listener(files) as (address, held):
        tls = ClientTls.from_credentials(node, node.controller_name())
        async with open_channel(address, [], tls) as standing:
            who: Any = standing.unary_unary(METHOD)
            assert await who(b"", timeout=PATIENCE_S)
            first = held.current.leaf
            assert await asyncio.to_thread(served_certificate, address) == first
            certificate_tree.leaf("edge-zone-a1", Kind.CONTROLLER, "a1", into=files.certificate.parent)
            assert held.reload()
            renewed = await asyncio.to_thread(served_certificate, address)
            assert renewed == held.current.leaf != first
            assert await who(b"", timeout=PATIENCE_S), "a standing connection stays"
            assert await call_whoami(address, tls)


def test_grpc_is_reconfigured_only_when_the_certificate_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reconfiguring replaces the credentials that handshakes in progress are using."""

    def credentials(chain: bytes) -> Any:
        return SimpleNamespace(key_pem=b"key", chain_pem=chain, roots_pem=b"roots")

    asked: list[Any] = []
    monkeypatch.setattr(
        grpc, "ssl_server_certificate_configuration", lambda pairs, root_certificates: (*pairs, root_certificates)
    )
    monkeypatch.setattr(grpc, "dynamic_ssl_server_credentials", lambda first, fetch, **_: asked.extend((first, fetch)))
    held: Any = SimpleNamespace(current=credentials(b"first"))
    ListenerTls(held).credentials()
    first, fetch = asked
    assert first == ((b"key", b"first"), b"roots")
    assert [fetch(), fetch()] == [None, None]
    held.current = credentials(b"second")
    assert [fetch(), fetch()] == [((b"key", b"second"), b"roots"), None]
