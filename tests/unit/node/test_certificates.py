"""Agent certificates: identity checks, expected server names, and switching to a renewed certificate."""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.dial.routes import Route
from souverix.node.errors import SettingsInvalid
from souverix.node.link import certificates
from souverix.node.link.certificates import AgentCertificate, load_agent_certificate
from souverix.node.logs import EventLog
from souverix.node.settings import parse_settings
from souverix.trust.ca import new_root
from souverix.trust.certificates import to_pem
from souverix.trust.channels import ListenerTls
from souverix.trust.files import Credentials, ReloadedCredentials, TrustFiles, write_roots
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from tests.support.builders.certificates import TRUST_DOMAIN, CertificateTree, create_child_ca
from tests.support.clock import Clock

ZONE = f"edge-zone-a1.region-a.global.{TRUST_DOMAIN}"


@pytest.fixture
def files(certificate_tree: CertificateTree, tmp_path: Path) -> TrustFiles:
    return certificate_tree.leaf("edge-zone-a1", Kind.NODE, "n1", into=tmp_path / "n1")


class Shown:
    """A fake gRPC context for an agent's connection."""

    def __init__(self, credentials: Credentials | None) -> None:
        self._credentials = credentials

    def auth_context(self) -> dict[str, list[bytes]]:
        if self._credentials is None:
            return {}
        leaf, *above = self._credentials.certificates
        return {"x509_pem_cert": [to_pem([leaf])], "x509_pem_cert_chain": [to_pem(above)]}


def test_expected_server_names_are_derived_from_the_agents_chain(files: TrustFiles) -> None:
    certificate = load_agent_certificate(files, "n1", [Kind.NODE])
    assert certificate.agent_tls().server_name == f"_nodes.{ZONE}"
    assert certificate.controller_tls().server_name == ZONE


def test_certificate_for_another_identity_is_rejected_at_startup(files: TrustFiles) -> None:
    for name, kind in (("n2", Kind.NODE), ("n1", Kind.RELAY)):
        with pytest.raises(SettingsInvalid, match="the certificate belongs to"):
            load_agent_certificate(files, name, [kind])
    files.certificate.unlink()
    with pytest.raises(SettingsInvalid, match=r"identity\.pem"):
        load_agent_certificate(files, "n1", [Kind.NODE])


def test_configuration_specifies_a_directory_or_individual_files(tmp_path: Path) -> None:
    assert parse_settings().tls is None
    assert parse_settings(tls=str(tmp_path)).tls == TrustFiles.in_directory(tmp_path)
    named = {"certificate": "c.pem", "key": "k.pem", "roots": "r.pem"}
    assert parse_settings(tls=named).tls == TrustFiles(Path("c.pem"), Path("k.pem"), Path("r.pem"))
    for wrong, message in (({"key": "k.pem"}, r"^tls\."), ({**named, "more": "x"}, r"^unknown setting tls\.more")):
        with pytest.raises(SettingsInvalid, match=message):
            parse_settings(tls=wrong)


def test_relay_accepts_only_agents_from_its_own_domain(certificate_tree: CertificateTree, tmp_path: Path) -> None:
    relay = AgentCertificate(
        certificate_tree.leaf("edge-zone-a1", Kind.RELAY, "r1", into=tmp_path / "r1"), EventLog("r1")
    )

    def result(domain: str, name: str, kind: Kind = Kind.NODE, **more: Any) -> str:
        return relay.check_agent(Shown(certificate_tree.leaf(domain, kind, name, **more).read()), "n1")

    assert result("edge-zone-a1", "n1") == ""
    assert result("edge-zone-a1", "r1", Kind.RELAY) == ""
    assert "node:n2" in result("edge-zone-a1", "n2")
    assert "user:n1" in result("edge-zone-a1", "n1", Kind.USER)
    for domain in ("edge-zone-a2", "region-a"):
        assert "not global > region-a > edge-zone-a1" in result(domain, "n1")
    sibling = certificate_tree.authorities["edge-zone-a2"]
    false = create_child_ca(sibling, "edge-zone-a1", certificate_tree.made_at)
    assert "was issued under" in result("edge-zone-a1", "n1", authority=false)
    successor = create_child_ca(certificate_tree.authorities["region-a"], "edge-zone-a1", certificate_tree.made_at)
    assert result("edge-zone-a1", "n1", authority=successor) == ""
    stranger = new_root(new_tls_key(), TRUST_DOMAIN, "global", certificate_tree.made_at)
    for domain in ("global", "region-a", "edge-zone-a1"):
        stranger = create_child_ca(stranger, domain, certificate_tree.made_at)
    alien = certificate_tree.leaf("edge-zone-a1", Kind.NODE, "n1", authority=stranger)
    write_roots(alien.roots.parent, stranger.certificates[-1:])
    assert "no chain to a trusted root" in relay.check_agent(Shown(alien.read()), "n1")
    assert relay.check_agent(Shown(None), "n1") == "no client certificate was presented"


async def test_renewed_certificate_is_used_once_the_server_accepts_it(
    certificate_tree: CertificateTree, files: TrustFiles, monkeypatch: pytest.MonkeyPatch, clock: Clock
) -> None:
    monkeypatch.setattr(certificates, "POLL_S", 0.01)
    server = grpc.aio.server()
    tls = ListenerTls(ReloadedCredentials(certificate_tree.controller("edge-zone-a1")))
    port = server.add_secure_port("127.0.0.1:0", tls.credentials())
    await server.start()
    certificate = load_agent_certificate(files, "n1", [Kind.NODE])
    used = certificate.agent_tls()
    waiting = asyncio.create_task(certificate.wait_for_renewal(used, Route(f"localhost:{port}", f"127.0.0.1:{port}")))
    await clock.advance(seconds=0.1)
    assert not waiting.done()
    certificate_tree.leaf("edge-zone-a1", Kind.NODE, "n1", into=files.certificate.parent)
    async with asyncio.timeout(60):
        await waiting
    assert certificate.agent_tls() != used
    await server.stop(0)


async def test_rejected_renewed_certificate_is_not_used(
    certificate_tree: CertificateTree, files: TrustFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates, "POLL_S", 0.01)
    monkeypatch.setattr(certificates, "PROBE_TIMEOUT_S", 0.2)
    certificate = load_agent_certificate(files, "n1", [Kind.NODE])
    used = certificate.agent_tls()
    certificate_tree.leaf("edge-zone-a1", Kind.NODE, "n1", into=files.certificate.parent)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await certificate.wait_for_renewal(used, Route("localhost:1", "127.0.0.1:1"))
