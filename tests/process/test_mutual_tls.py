"""A federation with mTLS over real sockets: authentication, rejections, and certificate renewal under load."""

import asyncio
import contextlib
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import grpc
import pytest

from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc
from souverix.trust.ca import IssuingCa, new_root
from souverix.trust.certificates import fingerprint
from souverix.trust.channels import ClientTls
from souverix.trust.files import TrustFiles, read_ca, write_identity, write_roots
from souverix.trust.identity import Kind, get_domain_dns_name, get_node_server_name
from souverix.trust.keys import new_tls_key, to_pem
from souverix.v1 import attention_pb2, audit_pb2, connectivity_pb2, controller_pb2, node_pb2, revocation_pb2
from tests.support.builders.certificates import create_child_ca
from tests.support.processes import forked_programs
from tools.lab.certificates import TRUST_DOMAIN
from tools.lab.channels import open_channel, served_certificate
from tools.lab.clients import PRINCIPAL, Clients, error_reason
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT, REGION, ZONE, SIBLING = "global", "region-a", "edge-zone-a1", "edge-zone-a2"
TREE = [
    DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
    DomainPlan(REGION, ROOT, kind="region", level="regional", log="sqlite"),
    # The region is the zone's master-of-record, so writes cross the link whose certificates are renewed.
    DomainPlan(ZONE, REGION, log="sqlite", master_of_record="region-a-control", can_modify_policies=False),
    DomainPlan(SIBLING, REGION, log="sqlite"),
]
NODE, RELAY = "n1", "relay-1"
QUICK = ("--report-interval", "0.5")

LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE
STATUS = controller_pb2.GetStatusRequest()


@dataclass
class MtlsFederation:
    """The running federation, and its operators."""

    federation: LocalFederation
    root: Clients
    region: Clients
    zone: Clients

    def node(self, node: str) -> node_pb2.Node | None:
        request = node_pb2.GetNodeRequest(name=f"nodes/{node}")
        try:
            found: node_pb2.Node = self.zone.stub.GetNode(request, timeout=DEADLINE_S).node
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                return None
            raise
        return found

    def is_live(self, node: str, relay: str = "") -> bool:
        twin = self.node(node)
        if twin is None:
            return False
        link = twin.connectivity.link
        return (link.mode, link.relay) == (LIVE, relay)

    def expect_rpc_error(self, tls: ClientTls | None) -> grpc.RpcError:
        """Returns the error of a call to the zone's controller."""
        with Clients(self.federation.address(ZONE), tls) as clients, pytest.raises(grpc.RpcError) as exc_info:
            clients.stub.GetStatus(STATUS, timeout=DEADLINE_S)
        return exc_info.value


@pytest.fixture(scope="module")
def mtls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MtlsFederation]:
    # These tests issue expired certificates, and replace those of the controllers by hand.
    federation = LocalFederation(
        tmp_path_factory.mktemp("federation"), TREE, setup=Setup.OFFLINE_CA, admins=["user:alice"]
    )
    with federation, contextlib.ExitStack() as stack:
        federation.start_all()
        top, region, zone = (
            stack.enter_context(Clients(federation.address(domain), federation.client_tls(domain)))
            for domain in (ROOT, REGION, ZONE)
        )
        federation.start_agent(ZONE, NODE, *QUICK)
        federation.start_relay(ZONE, RELAY, *QUICK)
        yield MtlsFederation(federation, top, region, zone)


def test_controllers_agents_and_relays_connect(mtls: MtlsFederation) -> None:
    federation = mtls.federation
    federation.start_agent(ZONE, "n2", *QUICK, server=federation.relay_address(RELAY))
    wait_until(lambda: mtls.is_live(NODE), "a node live")
    wait_until(lambda: mtls.is_live("n2", RELAY), "a node live by the relay")
    mtls.zone.create_policy(ZONE, "first", "1")
    mtls.root.wait_for_policy(ZONE, "first", "1")


def test_simulated_nodes_use_a_relay_certificate(mtls: MtlsFederation) -> None:
    mtls.federation.start_simulated_agents(ZONE, 3)
    wait_until(lambda: mtls.is_live(f"{ZONE}-n3"), "the third made-up node live")


def test_writer_identity_comes_from_the_certificate_and_not_metadata(mtls: MtlsFederation) -> None:
    mtls.zone.create_policy(ZONE, "signed", "1")  # The metadata names another principal.
    request = audit_pb2.ListAuditEntriesRequest(domain=ZONE, page_size=50)

    def authors() -> set[str]:
        page = mtls.region.stub.ListAuditEntries(request, timeout=DEADLINE_S)
        return {e.record.principal for e in page.entries if "policies/signed" in e.record.resource}

    assert PRINCIPAL[0][1] == "user:tester"
    wait_until(lambda: authors() == {"user:operator"}, f"its author in the audit log: {authors()}")


def test_user_without_a_role_is_denied_and_audited(mtls: MtlsFederation) -> None:
    stranger = mtls.federation.client_tls(ZONE, "stranger")
    rejection = mtls.expect_rpc_error(stranger)
    assert rejection.code() is grpc.StatusCode.PERMISSION_DENIED
    assert "user:stranger has no role" in str(rejection.details())


def test_rejection_is_audited_with_the_certificate_identity(mtls: MtlsFederation) -> None:
    with pytest.raises(grpc.RpcError):
        mtls.region.update_policy(REGION, "never-made", "1")
    request = audit_pb2.ListAuditEntriesRequest(domain=REGION, page_size=100)

    def refused() -> set[str]:
        page = mtls.region.stub.ListAuditEntries(request, timeout=DEADLINE_S)
        return {e.record.principal for e in page.entries if e.record.reason == "NOT_FOUND"}

    wait_until(lambda: refused() == {"user:operator"}, f"who was refused: {refused()}")


def test_cli_authenticates_with_its_certificate(mtls: MtlsFederation) -> None:
    federation = mtls.federation
    alice = federation.certificates.leaf(REGION, Kind.USER, "alice")
    command = [sys.executable, "-m", "souverix.cli.main", "--server", federation.address(REGION)]
    command += ["--tls", str(alice), "federation", "status"]
    right = ["--server-name", get_domain_dns_name((ROOT, REGION), TRUST_DOMAIN)]
    wrong = ["--server-name", get_domain_dns_name((ROOT,), TRUST_DOMAIN)]
    for more, code in (([], 0), (right, 0), (wrong, 6)):
        result = forked_programs.run([*command, *more])
        assert result.returncode == code, result.stderr
        assert (f"{REGION}-control" in result.stdout) is (code == 0)


def test_client_without_a_valid_certificate_is_rejected(mtls: MtlsFederation, tmp_path: Path) -> None:
    certificates = mtls.federation.certificates
    good = certificates.client_tls(ZONE)
    assert mtls.expect_rpc_error(None).code() is grpc.StatusCode.UNAVAILABLE
    unproved = ClientTls(good.roots_pem, good.server_name)
    assert mtls.expect_rpc_error(unproved).code() is grpc.StatusCode.UNAVAILABLE
    stranger = create_child_ca(new_root(new_tls_key(), TRUST_DOMAIN, ROOT, datetime.now(UTC)), ZONE, datetime.now(UTC))
    alien = issue_client_tls(tmp_path / "alien", stranger)
    shown = ClientTls(good.roots_pem, good.server_name, alien.key_pem, alien.chain_pem)
    assert mtls.expect_rpc_error(shown).code() is grpc.StatusCode.UNAVAILABLE
    now, minute = datetime.now(UTC), timedelta(minutes=1)
    for name, begins in (("past", now - 2 * minute), ("future", now + 60 * minute)):
        certificates.issue(ZONE, Kind.USER, name, at=begins, lifetime=minute)
        rejection = mtls.expect_rpc_error(certificates.client_tls(ZONE, name))
        assert rejection.code() is grpc.StatusCode.UNAVAILABLE, name


def issue_client_tls(directory: Path, authority: IssuingCa, name: str = "admin") -> ClientTls:
    """Returns client TLS settings with a user certificate from the given CA."""
    key = new_tls_key()
    leaf = authority.issue(key.public_key(), Kind.USER, name, datetime.now(UTC))
    directory.mkdir()
    write_identity(directory, to_pem(key), (leaf, *authority.intermediates))
    write_roots(directory, authority.certificates[-1:])
    return ClientTls.from_credentials(TrustFiles.in_directory(directory).read(), None)


def test_zone_ca_cannot_issue_identities_for_a_sibling(mtls: MtlsFederation, tmp_path: Path) -> None:
    """The attacker has zone a2's CA keys. Its chain passes TLS verification, but is not the registered one."""
    certificates = mtls.federation.certificates
    now = datetime.now(UTC)
    lost = read_ca(certificates.authority(SIBLING), None, now)
    false = issue_client_tls(tmp_path / "false", create_child_ca(lost, ZONE, now))
    at_the_zone = ClientTls(false.roots_pem, certificates.client_tls(ZONE).server_name, false.key_pem, false.chain_pem)
    rejection = mtls.expect_rpc_error(at_the_zone)
    assert rejection.code() is grpc.StatusCode.UNAUTHENTICATED
    assert error_reason(rejection) == "CERTIFICATE_ISSUER_UNKNOWN"
    entries = audit_pb2.ListAuditEntriesRequest(domain=ZONE, page_size=100)

    def reasons() -> set[str]:
        page = mtls.zone.stub.ListAuditEntries(entries, timeout=DEADLINE_S)
        return {entry.record.reason for entry in page.entries}

    wait_until(lambda: "CERTIFICATE_ISSUER_UNKNOWN" in reasons(), "the refusal in the audit log")


async def greet_as(node: str, address: str, directory: Path) -> nodelink_pb2.ConnectResponse:
    """Returns the response to an agent that claims to be a node, using the certificate in a directory."""
    credentials = TrustFiles.in_directory(directory).read()
    tls = ClientTls.from_credentials(credentials, get_node_server_name(credentials.controller_name()))
    hello = nodelink_pb2.AgentHello(
        node=node, source="made-up", agent_instance_id="made-up", public_key=bytes(32), agent_version="1"
    )
    async with open_channel(address, (), tls) as channel:
        call = nodelink_pb2_grpc.NodeLinkServiceStub(channel).Connect(timeout=DEADLINE_S)
        await call.write(nodelink_pb2.ConnectRequest(hello=hello))
        answer: nodelink_pb2.ConnectResponse = await call.read()
    return answer


def test_impostor_is_rejected_without_recording_a_node_incident(mtls: MtlsFederation) -> None:
    """An agent with another node's certificate claims to be n1, at the controller and at the relay."""
    federation = mtls.federation
    wait_until(lambda: mtls.is_live(NODE) and mtls.is_live(RELAY), "the agent and the relay")
    other = federation.certificates.leaf(ZONE, Kind.NODE, "n9")
    for address in (federation.address(ZONE), federation.relay_address(RELAY)):
        answer = asyncio.run(greet_as(NODE, address, other))
        assert answer.goodbye.reason == nodelink_pb2.LINK_END_IDENTITY
        assert "node:n9" in answer.goodbye.message
    twin = mtls.node(NODE)
    assert twin is not None
    assert "node:n9" not in twin.reconnect_incident.evidence
    assert mtls.is_live(NODE)


def test_revoked_node_is_disconnected_immediately_and_rejoins_with_a_new_certificate(mtls: MtlsFederation) -> None:
    """The revocation is written at the region and enforced by the zone, for direct and relayed nodes."""
    federation, certificates = mtls.federation, mtls.federation.certificates
    federation.start_agent(ZONE, "n5", *QUICK)
    federation.start_agent(ZONE, "n6", *QUICK, server=federation.relay_address(RELAY))
    wait_until(lambda: mtls.is_live("n5") and mtls.is_live("n6", RELAY), "both live")
    for node in ("n5", "n6"):
        request = revocation_pb2.RevokeCertificateRequest(domain=ZONE, reason="stolen")
        request.identity.principal = f"node:{node}"
        made = mtls.region.stub.RevokeCertificate(request, timeout=DEADLINE_S)
        good_from_s = made.revocation.spec.certificates.identity.issued_before.seconds
    entries = audit_pb2.ListAuditEntriesRequest(domain=ZONE, page_size=100)

    def ended() -> set[str]:
        page = mtls.zone.stub.ListAuditEntries(entries, timeout=DEADLINE_S)
        records = (entry.record for entry in page.entries)
        return {r.principal for r in records if r.reason == "CERTIFICATE_REVOKED"}

    wait_until(lambda: ended() == {"node:n5", "node:n6"}, "both streams ended")
    kinds = [attention_pb2.ATTENTION_KIND_REVOKED_CALLER]
    raised = attention_pb2.ListAttentionItemsRequest(kinds=kinds)

    def callers() -> set[str]:
        items = mtls.zone.stub.ListAttentionItems(raised, timeout=DEADLINE_S).items
        return {item.resource for item in items}

    wait_until(lambda: "nodes/n5" in callers(), "a caller that is refused, raised")
    wait_until(lambda: time.time() >= good_from_s, "the second after the revocation")
    log = federation.processes[f"{ZONE}/r1"].log_path
    opened = '"message": "link opened", "node": "n5"'
    earlier_links = log.read_text().count(opened)
    certificates.issue(ZONE, Kind.NODE, "n5")
    wait_until(lambda: log.read_text().count(opened) > earlier_links, "the node let in")
    wait_until(lambda: mtls.is_live("n5"), "the node live with its new certificate")
    assert mtls.is_live(RELAY)


def shows(address: str, wanted: str) -> bool:
    return fingerprint(served_certificate(address)) == wanted


def log_contains(log: Path, text: str) -> bool:
    return text in log.read_text()


def test_every_certificate_is_renewed_under_load_and_nothing_is_lost(mtls: MtlsFederation) -> None:
    federation, certificates = mtls.federation, mtls.federation.certificates
    wait_until(lambda: mtls.is_live(NODE), "the agent live")
    done, written, failures = threading.Event(), list[str](), list[str]()

    def write() -> None:
        while not done.is_set():
            name = f"load-{len(written)}"
            try:
                mtls.zone.create_policy(ZONE, name, "1")
            except grpc.RpcError as error:
                failures.append(f"{name}: {error.code()} {error.details()}")
                return
            written.append(name)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        wait_until(lambda: len(written) > 10 or failures, "writes under way")
        for plan in TREE:
            certificates.issue(plan.domain, Kind.CONTROLLER, plan.controller)
        certificates.issue(ZONE, Kind.NODE, NODE)
        for plan in TREE:
            leaf = TrustFiles.in_directory(certificates.leaf(plan.domain, Kind.CONTROLLER, plan.controller))
            wanted = fingerprint(leaf.read().leaf)
            address = federation.address(plan.domain)
            wait_until(partial(shows, address, wanted), f"the new one shown by {plan.domain}")
        for domain in (REGION, ZONE, SIBLING):
            log = federation.processes[f"{domain}/r1"].log_path
            wait_until(
                partial(log_contains, log, "switched the parent link to the renewed certificate"),
                f"{domain} changed over",
            )
    finally:
        done.set()
        writer.join()
    assert not failures
    mtls.root.wait_for_policy(ZONE, written[-1], "1")
    assert all(mtls.root.policy(ZONE, name) is not None for name in written)
    wait_until(lambda: mtls.is_live(NODE), "the agent live with its new certificate")
