"""Tests vouchers, with which a node certificate endorses its agent's key, both directly and through relays."""

from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.auth.active_calls import ClientRejected
from controller.pki.signing import Ed25519Signer
from controller.scheduling import sliced_scan
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import ACTUAL_STATE, AGENT_KEY, LINK_STATE, RECONNECT_INCIDENT, REVOCATION
from federation.events.chain import compute_key_id
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.trust.certificates import fingerprint
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2, reconnect_pb2, revocation_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.builders.components import app_state, running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory, agent_signing_key, recorded_of
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, ScriptedRelay, build_report, sign_report_batch
from tools.lab.waiting import until

IDENTITY = nodelink_pb2.LINK_END_IDENTITY


@pytest.fixture
def directory(tmp_path: Path, certificate_tree: CertificateTree) -> ControllerDirectory:
    return ControllerDirectory(tmp_path / "controller", certificate_tree, heartbeat_interval_s=0.5)


@pytest.fixture
async def relay(controller: Controller) -> ScriptedRelay:
    """A connected relay with its own certificate."""
    relay = ScriptedRelay(controller, shown=controller.leaf(Kind.RELAY, "relay-1"))
    assert (await relay.handshake()).HasField("welcome")
    await controller.create_node("relay-1")
    return relay


def pinned_key(controller: Controller, node: str = "n1") -> Any:
    return controller.body(ROOT, f"nodes/{node}", AGENT_KEY)


def audit_records(controller: Controller, action: str) -> list[Any]:
    records = [item.write.body() for item in controller.replica.state.audits]
    return [record for record in records if record.action == action]


def incident(controller: Controller, node: str = "n1") -> Any:
    return controller.body(ROOT, f"nodes/{node}", RECONNECT_INCIDENT)


async def rejection_incident(controller: Controller, answer: Any, word: str, of: str = "n1") -> Any:
    """Returns the incident that a rejection recorded on the node `of`. No other caller records one on n1."""
    assert answer.goodbye.reason == IDENTITY, answer
    assert word in answer.goodbye.message
    assert of == "n1" or incident(controller) is None
    return await until(lambda: incident(controller, of))


async def test_key_is_pinned_with_its_endorsing_certificate(controller: Controller, own: Credentials) -> None:
    assert (await ScriptedAgent(controller, shown=own).handshake()).HasField("welcome")
    key = pinned_key(controller)
    assert key.public_key == agent_signing_key("n1").public_key
    assert key.certificate == fingerprint(own.leaf)
    assert key.certificate_identity == f"spiffe://souverix.test/{ROOT}/node/n1"


async def test_relay_forwards_the_nodes_voucher(controller: Controller, relay: ScriptedRelay, own: Credentials) -> None:
    assert (await relay.connect_node(0, "n1", vouching=own)).HasField("welcome")
    assert pinned_key(controller).certificate == fingerprint(own.leaf)


async def test_relayed_node_without_a_voucher_is_rejected(controller: Controller, relay: ScriptedRelay) -> None:
    found = await rejection_incident(controller, await relay.connect_node(0, "n1"), "VOUCHER_MISSING", "relay-1")
    assert (found.kind, found.reason) == (reconnect_pb2.INCIDENT_KIND_VOUCHER_REJECTED, "VOUCHER_MISSING")
    assert found.relay == "relay-1"
    assert pinned_key(controller) is None


async def test_relay_cannot_endorse_a_node_with_a_different_certificate(
    controller: Controller, relay: ScriptedRelay
) -> None:
    await controller.create_node("n2")
    for number, (kind, name) in enumerate(((Kind.RELAY, "relay-1"), (Kind.NODE, "n2"))):
        answer = await relay.connect_node(number, "n1", vouching=controller.leaf(kind, name))
        found = await rejection_incident(controller, answer, "WRONG_CERTIFICATE", name)
        assert found.kind == reconnect_pb2.INCIDENT_KIND_WRONG_CERTIFICATE
        assert found.certificate
    assert pinned_key(controller) is None


async def test_hello_with_another_nodes_name_raises_an_incident_for_the_caller(controller: Controller) -> None:
    await controller.create_node("n2")
    answer = await ScriptedAgent(controller, "n1", shown=controller.leaf(Kind.NODE, "n2")).handshake()
    found = await rejection_incident(controller, answer, "WRONG_CERTIFICATE", "n2")
    assert "tried to connect as node n1" in found.evidence


async def test_caller_that_is_not_a_local_node_is_only_audited(controller: Controller) -> None:
    answer = await ScriptedAgent(controller, "n1", shown=controller.leaf(Kind.NODE, "n9")).handshake()
    assert answer.goodbye.reason == IDENTITY
    assert [record.principal for record in audit_records(controller, "node.reconnect")] == ["node:n9"]
    assert incident(controller) is None


async def test_one_caller_cannot_exhaust_the_incident_limit(controller: Controller, own: Credentials) -> None:
    await ScriptedAgent(controller, shown=own).handshake()
    for _ in range(15):
        await ScriptedAgent(controller, shown=own, key=Ed25519Signer.generate()).handshake()
    assert len(audit_records(controller, "node.reconnect")) == 10


async def test_relay_certificate_endorses_the_relays_own_node(controller: Controller, relay: ScriptedRelay) -> None:
    presented = controller.leaf(Kind.RELAY, "relay-1")
    assert (await relay.connect_node(0, "relay-1", vouching=presented)).HasField("welcome")


async def test_voucher_from_another_handshake_is_rejected(controller: Controller, own: Credentials) -> None:
    """A relay replays a voucher: the certificate is valid, but the signature covers another nonce."""
    first = ScriptedAgent(controller, shown=own)
    await first.send(hello=first.hello())
    heard = first.proof(await first.receive())
    again = ScriptedAgent(controller, agent_instance_id=first.agent_instance_id, shown=own)
    await again.send(hello=again.hello())
    proof = again.proof(await again.receive())
    proof.voucher.CopyFrom(heard.voucher)
    await again.send(proof=proof)
    found = await rejection_incident(controller, await again.receive(), "VOUCHER_FORGED")
    assert found.reason == "VOUCHER_FORGED"


@pytest.mark.parametrize("damage", ["certificate", "signature", "both long"])
async def test_corrupt_voucher_is_rejected(controller: Controller, own: Credentials, damage: str) -> None:
    agent = ScriptedAgent(controller, shown=own)
    await agent.send(hello=agent.hello())
    proof = agent.proof(await agent.receive())
    voucher = proof.voucher
    if damage == "both long":
        voucher.certificate, voucher.signature = bytes(200_000), bytes(200_000)
    else:
        raw = bytearray(getattr(voucher, damage))
        raw[len(raw) // 2] ^= 1
        setattr(voucher, damage, bytes(raw))
    await agent.send(proof=proof)
    await rejection_incident(controller, await agent.receive(), "")
    assert pinned_key(controller) is None


async def test_expired_or_untrusted_certificate_cannot_endorse_a_key(
    controller: Controller, relay: ScriptedRelay, directory: ControllerDirectory
) -> None:
    short = controller.leaf(Kind.NODE, "n1", lifetime=timedelta(hours=1))
    controller.clock.set_wall_clock(ahead_s=7200)
    answer = await relay.connect_node(0, "n1", vouching=short)
    assert (
        await rejection_incident(controller, answer, "CERTIFICATE_EXPIRED", "relay-1")
    ).reason == "CERTIFICATE_EXPIRED"
    controller.clock.set_wall_clock(ahead_s=0)
    stranger = CertificateTree(directory.path / "stranger").leaf(ROOT, Kind.NODE, "n1").read()
    answer = await relay.connect_node(1, "n1", vouching=stranger)
    await rejection_incident(controller, answer, "CERTIFICATE_ISSUER_UNKNOWN", "relay-1")
    await until(lambda: incident(controller, "relay-1").reason == "CERTIFICATE_ISSUER_UNKNOWN")
    assert pinned_key(controller) is None


async def test_renewed_certificate_endorses_the_same_key(controller: Controller, own: Credentials) -> None:
    agent = ScriptedAgent(controller, shown=own)
    await agent.handshake()
    before = pinned_key(controller)
    agent.disconnect()
    await until(lambda: not len(controller.host.node_links.links))
    renewed = ScriptedAgent(controller, shown=controller.leaf(Kind.NODE, "n1"))
    welcome = await renewed.handshake(backlog_reports=1, oldest_report=1)
    assert welcome.welcome.locked
    report = nodelink_pb2.Report(actual_state=node_pb2.ActualState(components=running_app("v1")))
    await renewed.replay(1, report)
    assert (await renewed.receive("lock_released")) is not None
    assert app_state(controller.body(ROOT, "nodes/n1", ACTUAL_STATE)).version == "v1"
    assert pinned_key(controller) == before


async def test_a_backlog_waits_for_a_renewed_certificate_and_loses_nothing(
    controller: Controller, relay: ScriptedRelay
) -> None:
    short = controller.leaf(Kind.NODE, "n1", lifetime=timedelta(hours=1))
    assert (await relay.connect_node(0, "n1", vouching=short)).HasField("welcome")
    await relay.close(0)
    controller.clock.set_wall_clock(ahead_s=7200)
    away = await relay.connect_node(1, "n1", vouching=short, backlog_reports=2, oldest_report=1)
    assert away.goodbye.reason == IDENTITY
    renewed = ScriptedAgent(controller, source="s-n1", shown=controller.leaf(Kind.NODE, "n1"))
    assert (await renewed.handshake(backlog_reports=2, oldest_report=1)).welcome.locked
    reports = (
        nodelink_pb2.Report(actual_state=node_pb2.ActualState(components=running_app(f"v{number}")))
        for number in (1, 2)
    )
    await renewed.replay(1, *reports)
    assert (await renewed.receive("lock_released")) is not None
    assert app_state(controller.body(ROOT, "nodes/n1", ACTUAL_STATE)).version == "v2"
    assert incident(controller).HasField("resolve_time") or await until(
        lambda: incident(controller).HasField("resolve_time")
    )


def buffered_reports(version: str) -> relay_pb2.BufferedReports:
    state = node_pb2.ActualState(components=running_app(version))
    report = nodelink_pb2.Report(sequence=1, actual_state=state)
    return relay_pb2.BufferedReports(node="n1", source="s-n1", batch=sign_report_batch("n1", "s-n1", report))


async def test_buffered_reports_signed_with_an_endorsed_key_is_accepted(
    controller: Controller, relay: ScriptedRelay, own: Credentials
) -> None:
    assert (await relay.connect_node(0, "n1", vouching=own)).HasField("welcome")
    await until(lambda: controller.body(ROOT, "nodes/n1", LINK_STATE))
    await relay.close(0)
    await relay.send(buffered_reports=buffered_reports("v1"))
    ack = await relay.receive_kind("buffered_reports")
    assert (ack.sequence, ack.problem) == (1, "")
    # As if the key had been pinned in plaintext, and the node had not connected over TLS since.
    first_use = reconnect_pb2.AgentKey(public_key=agent_signing_key("n1").public_key)
    await controller.submit(lambda p: p.write(ROOT, "nodes/n1", AGENT_KEY, first_use, principal="user:test"))
    await relay.send(buffered_reports=buffered_reports("v1"))
    assert "is not bound to a certificate" in (await relay.receive_kind("buffered_reports")).problem


async def test_buffered_reports_is_rejected_once_the_nodes_certificates_are_revoked(
    controller: Controller, relay: ScriptedRelay, own: Credentials
) -> None:
    assert (await relay.connect_node(0, "n1", vouching=own)).HasField("welcome")
    await until(lambda: controller.body(ROOT, "nodes/n1", LINK_STATE))
    await relay.close(0)
    spec = revocation_pb2.RevocationSpec(reason="stolen")
    spec.certificates.identity.principal = "node:n1"
    spec.certificates.identity.issued_before.FromDatetime(utc_now() + timedelta(seconds=2))
    await controller.submit(
        lambda p: p.write(ROOT, "revocations/identity-node-n1", REVOCATION, spec, principal="user:admin")
    )
    await relay.send(buffered_reports=buffered_reports("v1"))
    ack = await relay.receive_kind("buffered_reports")
    assert (ack.sequence, "was revoked" in ack.problem) == (0, True)
    assert controller.body(ROOT, "nodes/n1", ACTUAL_STATE) is None
    later = controller.leaf(Kind.NODE, "n1", at=utc_now() + timedelta(seconds=10))
    assert (await relay.connect_node(1, "n1", vouching=later)).HasField("welcome")
    assert pinned_key(controller).certificate == fingerprint(later.leaf)


async def test_buffered_reports_is_checked_against_all_past_certificates_of_its_node(
    controller: Controller, relay: ScriptedRelay, own: Credentials
) -> None:
    """One certificate vouched for the key. The revoked certificate may or may not be in the same lineage."""

    async def problem() -> str:
        await relay.send(buffered_reports=buffered_reports("v1"))
        return str((await relay.receive_kind("buffered_reports")).problem)

    async def revoke(certificate: Credentials, principal: str = "") -> None:
        spec = revocation_pb2.RevocationSpec(reason="stolen", principal=principal)
        spec.certificates.fingerprint = fingerprint(certificate.leaf)
        spec.revoke_time.FromDatetime(utc_now())
        subject = f"revocations/sha256-{spec.certificates.fingerprint}"
        await controller.submit(lambda p: p.write(ROOT, subject, REVOCATION, spec, principal="user:admin"))

    later = controller.leaf(Kind.NODE, "n1", renewed_from=own.leaf)
    assert (await relay.connect_node(0, "n1", vouching=later)).HasField("welcome")
    await until(lambda: controller.body(ROOT, "nodes/n1", LINK_STATE))
    await relay.close(0)
    await revoke(own)
    assert "was revoked" in await problem()

    other = controller.leaf(Kind.NODE, "n1")
    assert (await relay.connect_node(1, "n1", vouching=other)).HasField("welcome")
    await relay.close(1)
    assert pinned_key(controller).certificate == fingerprint(other.leaf)
    # A certificate that is known to be the node's, but has never vouched for its key here.
    await revoke(controller.leaf(Kind.NODE, "n1"), "node:n1")
    assert "was revoked" in await problem()
    await controller.clock.advance(seconds=1)
    assert (await relay.connect_node(2, "n1", vouching=other)).HasField("welcome")
    await relay.close(2)
    assert await problem() == ""
    assert app_state(controller.body(ROOT, "nodes/n1", ACTUAL_STATE)).version == "v1"


async def test_key_pinned_in_plaintext_is_endorsed_once_tls_is_enabled(
    tmp_path: Path, certificate_tree: CertificateTree
) -> None:
    directory = ControllerDirectory(tmp_path / "controller")
    async with directory.serve() as plain:
        await plain.create_node("n1")
        await ScriptedAgent(plain).handshake()
        assert pinned_key(plain).certificate == ""
        [record] = audit_records(plain, "node.key_pinned")
        assert record.details == {"key_id": compute_key_id(agent_signing_key("n1").public_key)}
    directory.certificates = certificate_tree
    async with directory.serve() as controller:
        own = controller.leaf(Kind.NODE, "n1")
        assert (await ScriptedAgent(controller, shown=own).handshake()).HasField("welcome")
        assert pinned_key(controller).certificate == fingerprint(own.leaf)
        assert pinned_key(controller).public_key == agent_signing_key("n1").public_key
        [record] = audit_records(controller, "node.key_bound")
        assert (record.principal, record.resource) == ("controller:global-control", f"domains/{ROOT}/nodes/n1")
        assert record.details["certificate"] == fingerprint(own.leaf)


async def test_different_key_is_rejected_even_with_a_valid_voucher(controller: Controller, own: Credentials) -> None:
    """A reinstalled host is indistinguishable from a stolen certificate, so an operator must decide."""
    agent = ScriptedAgent(controller, shown=own)
    await agent.handshake()
    agent.disconnect()
    await until(lambda: not len(controller.host.node_links.links))
    other = agent_signing_key("other")
    answer = await ScriptedAgent(controller, key=other, shown=own).handshake()
    found = await rejection_incident(controller, answer, "delete agent-key n1")
    assert found.kind == reconnect_pb2.INCIDENT_KIND_WRONG_KEY
    assert found.offered_key_id == compute_key_id(other.public_key)
    assert found.certificate == fingerprint(own.leaf)
    assert "the new key is bound to certificate" in found.evidence
    assert pinned_key(controller).public_key == agent_signing_key("n1").public_key


async def test_relayed_node_is_disconnected_when_its_certificate_expires_or_is_withdrawn(
    controller: Controller, relay: ScriptedRelay
) -> None:
    short = controller.leaf(Kind.NODE, "n1", lifetime=timedelta(hours=1))
    assert (await relay.connect_node(0, "n1", vouching=short)).HasField("welcome")
    controller.clock.set_wall_clock(ahead_s=7200)
    assert (await relay.receive_for_node(0)).response.goodbye.reason == IDENTITY
    controller.clock.set_wall_clock(ahead_s=0)
    assert (await relay.receive_for_node(0)).HasField("closed")
    await relay.close(0)

    assert (await relay.connect_node(0, "n1", vouching=short)).HasField("welcome")
    assert controller.host.authenticator is not None
    withdrawn = fingerprint(short.leaf)

    def check(client: Any) -> None:
        if client.fingerprint == withdrawn:
            raise ClientRejected(grpc.StatusCode.UNAUTHENTICATED, "WITHDRAWN", "it was withdrawn")

    controller.host.authenticator.checks.append(check)
    controller.host.authenticator.recheck()
    assert (await relay.receive_for_node(0)).response.goodbye.reason == IDENTITY
    assert len(controller.host.relay_links.streams) == 1


async def test_relayed_nodes_are_rechecked_in_slices(
    controller: Controller, relay: ScriptedRelay, monkeypatch: pytest.MonkeyPatch
) -> None:
    await controller.create_node("n2")
    for slot, node in enumerate(("n1", "n2")):
        certificate = controller.leaf(Kind.NODE, node)
        assert (await relay.connect_node(slot, node, vouching=certificate)).HasField("welcome")
    monkeypatch.setattr(sliced_scan, "SLICE_SIZE", 1)
    unchecked = {"n1", "n2"}
    assert controller.host.authenticator is not None
    controller.host.authenticator.checks.append(lambda client: unchecked.discard(client.identity.name))
    controller.host.authenticator.recheck()
    assert len(unchecked) == 1
    await until(lambda: not unchecked)


async def test_plaintext_connection_requires_no_voucher(tmp_path: Path) -> None:
    async with ControllerDirectory(tmp_path / "plain").serve() as plain:
        await plain.create_node("n1")
        assert (await ScriptedAgent(plain).handshake()).HasField("welcome")


async def test_a_forged_buffered_reports_is_an_incident_of_the_relay_and_not_of_the_node(
    controller: Controller, relay: ScriptedRelay, own: Credentials
) -> None:
    await relay.connect_node(0, "n1", "s1", vouching=own)
    await recorded_of(controller, "n1")
    await relay.close(0)
    batch = sign_report_batch("n1", "s1", build_report(1, "v1"))
    batch.signature = bytes(64)
    await relay.send(buffered_reports=relay_pb2.BufferedReports(node="n1", source="s1", batch=batch))
    assert (await relay.receive_kind("buffered_reports")).problem.startswith("SIGNATURE_INVALID")
    assert incident(controller) is None
    found = incident(controller, relay.relay)
    assert found.kind == reconnect_pb2.INCIDENT_KIND_BUFFERED_REPORTS_REJECTED
    assert "n1" in found.evidence
