"""Go (grpcurl) and OpenSSL accept every kind of certificate and request that Souverix creates."""

import asyncio
import subprocess
from collections.abc import Callable
from pathlib import Path

import grpc.aio
import pytest
from grpc_reflection.v1alpha import reflection

from controller.eventlog.membership import Membership
from souverix.tpm.keys import NodeKeys
from souverix.trust.ca import LEAF_LIFETIMES, IssuingCa, new_csr, new_root, verify_csr
from souverix.trust.certificates import to_pem
from souverix.trust.channels import ListenerTls
from souverix.trust.files import ReloadedCredentials, TrustFiles, write_roots
from souverix.trust.identity import Kind, get_node_server_name
from souverix.trust.keys import TlsKey, new_tls_key
from souverix.trust.lineage import MAX_RENEWED_FROM
from tests.conftest import find_program
from tests.support.builders.certificates import TRUST_DOMAIN, CertificateTree
from tools.lab.swtpm import Swtpm
from tools.lab.waiting import DEADLINE_S

ZONE = "edge-zone-a1"


def run(*command: str | Path, stdin: bytes = b"") -> str:
    result = subprocess.run(command, input=stdin, capture_output=True, timeout=DEADLINE_S, check=False)
    output = (result.stdout + result.stderr).decode()
    assert result.returncode == 0, output
    return output


def openssl_verify(chain: Path, roots: Path) -> None:
    run(find_program("openssl"), "verify", "-x509_strict", "-CAfile", roots, "-untrusted", chain, chain)


def cross_sign(tree: CertificateTree) -> IssuingCa:
    """Returns the zone's CA after every CA on its path was signed again under a new root."""
    issuer = new_root(new_tls_key(), TRUST_DOMAIN, "global", tree.made_at)
    for domain in tree.authorities[ZONE].path:
        old = tree.authorities[domain]
        certificate = issuer.issue_successor(old.key.public_key(), old.certificate, tree.made_at)
        issuer = IssuingCa(old.key, (certificate, *issuer.certificates))
    return issuer


def issue(tree: CertificateTree, authority: IssuingCa, kind: Kind, renewals: int) -> TrustFiles:
    files = tree.leaf(ZONE, kind, "member", authority=authority)
    write_roots(files.roots.parent, authority.certificates[-1:])
    for _ in range(renewals):
        files = tree.leaf(ZONE, kind, "member", authority=authority, renewed_from=files.read().leaf)
        write_roots(files.roots.parent, authority.certificates[-1:])
    return files


@pytest.mark.parametrize("server_kind", [Kind.CONTROLLER, Kind.RELAY])
@pytest.mark.parametrize(
    ("renewals", "is_cross_signed"),
    [(0, False), (MAX_RENEWED_FROM + 1, False), (0, True)],
    ids=["fresh", "renewed", "cross-signed"],
)
async def test_openssl_verifies_and_grpcurl_connects(
    certificate_tree: CertificateTree, grpcurl_binary: Path, server_kind: Kind, renewals: int, is_cross_signed: bool
) -> None:
    tree = certificate_tree
    authority = cross_sign(tree) if is_cross_signed else tree.authorities[ZONE]
    members = {kind: issue(tree, authority, kind, renewals) for kind in LEAF_LIFETIMES}
    credentials = ReloadedCredentials(members[server_kind])
    server = grpc.aio.server()
    reflection.enable_server_reflection([reflection.SERVICE_NAME], server)
    port = server.add_secure_port("127.0.0.1:0", ListenerTls(credentials).credentials())
    await server.start()
    try:
        for client in members.values():
            openssl_verify(client.certificate, client.roots)
            services = await asyncio.to_thread(
                run,
                grpcurl_binary,
                f"-cacert={client.roots}",
                f"-cert={client.certificate}",
                f"-key={client.key}",
                f"-authority={get_node_server_name(credentials.current.controller_name())}",
                f"127.0.0.1:{port}",
                "list",
            )
            assert reflection.SERVICE_NAME in services
    finally:
        await server.stop(0)


def check_request_and_certificate(tree: CertificateTree, key: TlsKey, directory: Path) -> None:
    request, authority = new_csr(key), tree.authorities[ZONE]
    output = run(find_program("openssl"), "req", "-inform", "DER", "-verify", "-noout", stdin=request)
    assert "verify OK" in output
    leaf = authority.issue(verify_csr(request), Kind.NODE, "n1", tree.made_at)
    files = TrustFiles.in_directory(directory)
    files.certificate.write_bytes(to_pem([leaf, *authority.intermediates]))
    write_roots(directory, tree.root.certificates)
    openssl_verify(files.certificate, files.roots)


def test_openssl_verifies_a_request(certificate_tree: CertificateTree, tmp_path: Path) -> None:
    check_request_and_certificate(certificate_tree, new_tls_key(), tmp_path)


def test_openssl_verifies_a_request_from_a_tpm(
    certificate_tree: CertificateTree, new_tpm: Callable[..., Swtpm], tmp_path: Path
) -> None:
    check_request_and_certificate(certificate_tree, NodeKeys.create(new_tpm().tpm).tls, tmp_path)


def test_openssl_verifies_an_etcd_member(tmp_path: Path) -> None:
    """Go loads these certificates in every test that starts an etcd cluster."""
    Membership.for_new_cluster().issue_certificate("127.0.0.1:2380", tmp_path)
    run(find_program("openssl"), "verify", "-CAfile", tmp_path / "ca.pem", tmp_path / "cert.pem")
