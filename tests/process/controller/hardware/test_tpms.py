"""TPM enrollment and the resulting binding, with swtpm and a running controller."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.features.attention.checks import enrollments as kinds
from controller.features.enrollment import join, preconditions
from controller.features.moves.progress import find_unmigrated_nodes
from controller.fleet.attestation.bindings import read_active_binding, read_binding_record
from controller.fleet.enrollment import enrollments
from controller.replica.node_rules import draft_node
from controller.replica.writes import WriteContext
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ENROLLMENT, NODE_SPEC, TPM_BINDING
from federation.writes.placement import move_node
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.tpm import device
from souverix.tpm.structures import Attribute, KeyKind
from souverix.trust.agent_proofs import wiped_message
from souverix.trust.certificates import to_der
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, sign_with_tls_key
from souverix.v1 import domain_pb2, endorsement_pb2, enrollment_pb2, node_pb2, revocation_pb2, tpm_pb2
from tests.support.fakes.memory_controller import child_controller, root_controller
from tests.unit.controller.enrollment_harness import DOMAIN, RELAY, create_enrollment_files
from tests.unit.controller.features.enrollment.tpm_machines import TpmSite, expect_rpc_status, run_tpm_site
from tools.lab.stubs import Stub
from tools.lab.waiting import until

NOT_BOUND = "the certificate is for a different key"


@pytest.fixture
async def site(tmp_path: Path, new_tpm: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[TpmSite]:
    monkeypatch.setattr(join, "FAILURES_BURST", 100)  # All machines have one address.
    async with run_tpm_site(create_enrollment_files(tmp_path, heartbeat_interval_s=60), new_tpm) as running:
        yield running


async def next_second() -> None:
    """Moves on to the next second, because certificate times have a resolution of one second."""
    second = wall_clock_ms() // 1000
    await until(lambda: wall_clock_ms() // 1000 > second)


async def test_a_token_sets_the_attributes_of_an_approved_tpm(site: TpmSite) -> None:
    machine = await site.machine("n1")
    token = await site.zone.token(needs_approval=True, node_spec={"tags": ["kiosk"]})
    assert "is awaiting approval" in await machine.enroll(token)
    await machine.approve()
    assert not await machine.enroll()
    assert NODE_SPEC.require(site.state, DOMAIN, "nodes/n1").tags == ["kiosk"]


async def test_a_listed_tpm_gets_the_tags_of_its_entry_and_not_of_its_token(site: TpmSite) -> None:
    machine = await site.machine()
    request = endorsement_pb2.ImportEndorsementKeysRequest(domain=DOMAIN)
    request.entries.add(fingerprint=machine.swtpm.fingerprints[0], node="n1", tags=["kiosk"])
    await site.stub.ImportEndorsementKeys(request)
    assert not await machine.enroll(await site.zone.token(node_spec={"tags": ["payments"]}))
    assert NODE_SPEC.require(site.state, DOMAIN, "nodes/n1").tags == ["kiosk"]


async def test_pending_tpm_cannot_claim_a_node_that_is_declared_later(site: TpmSite) -> None:
    machine = await site.machine("till")
    assert await machine.enroll(await site.zone.token(needs_approval=True))
    await machine.approve()
    await site.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="till", spec={"tags": ["payments"]}))
    await expect_rpc_status(machine.enroll(), "node name till is already in use")


async def test_a_tpm_cannot_enroll_in_a_domain_that_awaits_its_controller(site: TpmSite) -> None:
    request = domain_pb2.CreateDomainRequest(domain_id="hall", spec={"parent": DOMAIN}, controller={})
    await site.stub.CreateDomain(request)
    machine = await site.machine()
    await site.list(machine, "n1", domain="hall")
    await expect_rpc_status(machine.enroll(), "hall, which awaits its controller")


async def test_list_assigns_name_and_location_using_any_endorsement_key(site: TpmSite) -> None:
    await site.stub.CreateDomain(
        domain_pb2.CreateDomainRequest(domain_id="hall", spec={"parent": DOMAIN, "kind": "DOMAIN_KIND_EDGE_ZONE"})
    )
    machine = await site.machine("localhost", endorsement_keys=("rsa2048", "p384"))
    await site.list(machine, "n1", 1, "hall", rack="7")
    assert not await machine.enroll()
    assert NODE_SPEC.require(site.state, "hall", "nodes/n1").labels == {"rack": "7"}
    assert site.binding().endorsement_key == machine.swtpm.fingerprints[1]
    assert site.binding().evidence == tpm_pb2.TPM_EVIDENCE_LISTED
    assert "secret encryption key" in await machine.link(bytes(32))
    assert not await machine.link(machine.keys.secrets.public.point)

    first = machine.own
    assert not await machine.enroll()
    assert machine.own == first
    assert len(site.zone.audited("node.tpm_bound")) == 1
    await expect_rpc_status(machine.recover(new_tls_key()), "only be renewed for the same key")
    await site.list(machine, "n2", 0)
    await expect_rpc_status(machine.enroll(), "a TPM can belong to only one node")

    # A domain's TPM list does not apply to nodes outside the domain.
    await site.bound("above")
    other = await site.machine()
    await site.list(other, "above", 0, "hall")
    await expect_rpc_status(other.enroll(), "is already in use")


async def test_forged_proofs_are_rejected(site: TpmSite, monkeypatch: pytest.MonkeyPatch) -> None:
    machine, victim, send = await site.machine(), await site.machine(), site.zone.join.EnrollByTpm
    await site.list(machine, "n1")
    await site.list(victim, "n2")
    foreign = await victim.claim()

    claim = await machine.claim()
    claim.endorsement_keys.extend(foreign.endorsement_keys)
    proof = await machine.proof(claim)
    proof.activated.append(proof.activated[0])
    await expect_rpc_status(send(proof), "did not activate")
    for field in ("tls_key", "secrets_key"):
        claim = await machine.claim()
        setattr(claim, field, getattr(foreign, field))
        await expect_rpc_status(machine.enroll(claim=claim), "did not certify")
    earlier, proof = [await machine.proof(await machine.claim()) for _ in range(2)]
    proof.tls_certification.CopyFrom(earlier.tls_certification)
    await expect_rpc_status(send(proof), "did not certify")
    proof.tls_certification.CopyFrom((await victim.proof(foreign)).tls_certification)
    await expect_rpc_status(send(proof), "does not match the attestation key")

    machine.keys = replace(machine.keys, attestation=machine.keys.tls)
    await expect_rpc_status(machine.enroll(), "the attestation key has the wrong usage attributes")

    fixed = vars(device)["key_template"]

    def exportable(kind: KeyKind) -> bytes:
        template = bytearray(fixed(kind))
        if kind is KeyKind.SIGNING:
            template[7] ^= Attribute.FIXED_TPM | Attribute.FIXED_PARENT
        return bytes(template)

    monkeypatch.setattr(device, "key_template", exportable)
    await machine.make_keys()
    await expect_rpc_status(machine.enroll(), "is not bound to its TPM")
    claim = await machine.claim()
    claim.tls_key = claim.tls_key[:4] + foreign.tls_key[4:8] + claim.tls_key[8:]
    await expect_rpc_status(machine.enroll(claim=claim), "did not certify")
    assert not site.zone.audited("node.tpm_bound")

    assert (await send(earlier)).HasField("issued")
    await expect_rpc_status(send(earlier), "already used")


async def test_binding_survives_a_controller_restart_but_the_challenge_does_not(tmp_path: Path, new_tpm: Any) -> None:
    federation = create_enrollment_files(tmp_path, heartbeat_interval_s=60)
    async with run_tpm_site(federation, new_tpm) as site:
        machine = await site.bound()
        first, proof = machine.own, await machine.proof(await machine.claim())
    async with run_tpm_site(federation, new_tpm) as machine.site:
        call = machine.site.zone.join.EnrollByTpm(proof)
        assert await expect_rpc_status(call, "restart the enrollment") == grpc.StatusCode.UNAVAILABLE
        assert not await machine.enroll()
        assert machine.own == first


async def test_pending_request_shows_the_rejection_until_the_manufacturer_is_trusted(site: TpmSite) -> None:
    machine = await site.machine("n1")
    await site.trust(await site.machine())
    assert await machine.enroll()
    request = ENROLLMENT.require(site.state, DOMAIN, machine.subject).tpm
    assert "has no valid signature" in request.manufacturer_error

    await site.trust(machine)
    assert await machine.enroll()
    request = ENROLLMENT.require(site.state, DOMAIN, machine.subject).tpm
    assert (request.manufacturer, request.manufacturer_error) == ("acme", "")


async def test_unknown_tpms_are_queued_up_to_a_limit_and_reserve_no_name(
    site: TpmSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(enrollments, "MAX_PENDING_UNVERIFIED", 1)
    forger, genuine, expected = [await site.machine(node) for node in ("n1", "n2", "")]
    await expect_rpc_status(forger.enroll(), "has no registered endorsement keys")
    await site.trust(genuine)
    await site.list(expected, "n1")
    await expect_rpc_status(forger.enroll(), "is already in use")
    for node in ("n1", expected.subject.partition("/")[2]):
        await expect_rpc_status(site.zone.enroll(await site.zone.token(), node, new_tls_key()), node)

    for forger.node in ("n2", "n3"):
        await forger.make_keys()
        claim = await forger.claim()
        claim.endorsement_keys[0].certificate = (await genuine.claim()).endorsement_keys[0].certificate
        assert "as n2 because the endorsement key is not registered" in await forger.enroll(claim=claim)
    assert len(site.zone.audited("enrollment.requested")) == 1
    bare = await genuine.claim()
    bare.endorsement_keys[0].ClearField("certificate")
    await expect_rpc_status(genuine.enroll(claim=bare), "TPMs from unknown manufacturers are already awaiting approval")
    assert await genuine.enroll()
    assert genuine.items() == [kinds.ENROLLMENT_PENDING]
    shown = (await site.stub.ListEnrollments(enrollment_pb2.ListEnrollmentsRequest())).enrollments
    assert {entry.name: (entry.node, entry.tpm.manufacturer) for entry in shown} == {
        forger.enrollment: ("n2", ""),
        genuine.enrollment: ("n2", "acme"),
    }
    assert not await expected.enroll()

    await genuine.approve()
    await forger.approve()
    assert not await genuine.enroll()
    assert site.binding("n2").evidence == tpm_pb2.TPM_EVIDENCE_MANUFACTURER
    await expect_rpc_status(forger.enroll(), "is already in use")


async def test_token_does_not_prove_hardware_and_enrolled_nodes_are_exempt_from_requirement(site: TpmSite) -> None:
    old, first, second = await site.enroll_without_tpm("old"), await site.machine("n1"), await site.machine("n2")
    token = await site.zone.token()
    assert not await first.enroll(token)
    assert not await first.enroll(token)
    assert not site.binding().evidence
    await expect_rpc_status(second.enroll(token), "the token was already used")

    await site.require_hardware_keys()
    token = await site.zone.token()
    await expect_rpc_status(site.zone.enroll(token, "n2", new_tls_key()), "requires hardware keys")
    await expect_rpc_status(
        site.zone.enroll(await site.zone.token(RELAY, node="n1"), "n1", new_tls_key()), "requires hardware keys"
    )
    second.own = site.issue_manually(Kind.NODE, "n2")
    assert "requires hardware keys" in await second.link()
    assert "requires hardware keys" in await second.enroll(token)
    await second.approve()
    assert not await second.enroll(token)
    assert site.binding("n2").evidence == tpm_pb2.TPM_EVIDENCE_APPROVED
    old.own = await old.recover(new_tls_key())
    assert not await old.link()


async def test_stolen_disk_cannot_bind_a_tpm_first_and_is_locked_out_after_migration(site: TpmSite) -> None:
    node = await site.enroll_without_tpm()
    assert not await node.link()
    thief = await node.copy_disk()
    assert "a clone of the node's disk" in await thief.enroll()
    assert await node.enroll()
    await node.recover()
    await node.approve()
    assert not await node.enroll()
    assert NOT_BOUND in (await node.receive("goodbye")).goodbye.message
    assert NOT_BOUND in await thief.link()
    await expect_rpc_status(thief.recover(), NOT_BOUND)
    await expect_rpc_status(
        Stub(site.channel_as(thief.own)).GetNode(node_pb2.GetNodeRequest(name="nodes/n1")), NOT_BOUND
    )
    await thief.approve()  # The request was for a move, but no longer describes one.
    assert "a different TPM" in await thief.enroll()
    assert not await node.link()

    await site.stub.ResetAgentKey(node_pb2.ResetAgentKeyRequest(name="nodes/n1", reason="lost"))
    assert NOT_BOUND in await thief.link()
    await next_second()
    await site.transit("QUARANTINE", exit_condition="new hardware")
    await site.transit("REPLACE_HARDWARE", hardware={"serial": "2"})
    for machine in (node, thief):
        await expect_rpc_status(machine.recover(), "was released")
    await site.list(node, "n1")
    assert "was previously released from the node" in await node.enroll()
    spare = await site.machine("n1")
    assert "previous hardware" in await spare.enroll()
    await site.list(spare, "n1")
    assert not await spare.enroll()


async def test_listed_tpm_reenrolls_automatically(site: TpmSite) -> None:
    node = await site.bound()
    assert not node.items()
    await node.clear()
    assert not await node.enroll()
    assert node.items() == [kinds.TPM_CLEARED]
    assert not node.items(kinds.TPM_CLEARED_ITEM_TTL_MS)
    assert not await node.link()

    node.node, node.agent_key = "localhost", node.agent_key.generate()
    await node.make_keys()
    assert not await node.enroll()
    assert not await node.link()
    cases = [record.details["case"] for record in site.zone.audited("node.tpm_bound")]
    assert cases == ["new", "cleared", "reinstalled"]
    await site.list(node, "")
    await node.clear()
    assert "is no longer registered" in await node.enroll()


async def test_different_tpm_is_treated_as_a_clone_once_the_original_node_connects(site: TpmSite) -> None:
    node = await site.bound()
    copy, repaired = await node.copy_disk(), await node.copy_disk()
    repaired.agent_instance_id = node.agent_instance_id
    for machine in (copy, repaired, copy):
        assert "replaced or the disk was cloned" in await machine.enroll()
    assert copy.items() == [kinds.TPM_REPLACED]
    await next_second()
    assert not await node.link()
    await expect_rpc_status(copy.enroll(), "is running elsewhere")
    assert copy.items() == [kinds.NODE_CLONED]
    assert site.zone.audited("enrollment.clone_detected")
    await expect_rpc_status(copy.approve(), "would lock out")
    await site.stub.RejectEnrollment(enrollment_pb2.RejectEnrollmentRequest(name=copy.enrollment, reason="stolen"))
    await expect_rpc_status(copy.enroll(), "stolen")
    assert not copy.items()

    await site.list(repaired, "n1")
    assert await repaired.enroll()  # The list names two TPMs.
    await repaired.approve()
    assert not await repaired.enroll()
    assert not await repaired.link()
    await site.list(repaired, "")
    assert "was previously released from the node" in await node.enroll()


async def test_premature_approval_of_a_clone_does_not_lock_out_the_node(site: TpmSite) -> None:
    node = await site.bound()
    copy = await node.copy_disk()
    assert await copy.enroll()
    await next_second()
    assert not await node.link()
    await copy.approve()
    for _ in range(2):
        await expect_rpc_status(copy.enroll(), "is running elsewhere")
    assert copy.items() == [kinds.NODE_CLONED]
    assert not await node.link()


async def test_revoked_node_needs_a_new_token_to_reenroll(site: TpmSite) -> None:
    node, token = await site.bound(), await site.zone.token(node="n1")
    assert not await node.enroll(token)
    renewed = await node.recover()
    await site.stub.RevokeCertificate(
        revocation_pb2.RevokeCertificateRequest(domain=DOMAIN, certificate=to_der(renewed.leaf), reason="stolen")
    )
    await expect_rpc_status(node.recover(), "was revoked")  # The earlier certificate has the same key.
    await expect_rpc_status(node.enroll(), "was revoked")
    await node.clear()
    for candidate in ("", token, await site.zone.token()):
        await expect_rpc_status(node.enroll(candidate), "was revoked")
    assert not await node.enroll(await site.zone.token(node="n1"))
    assert not await node.link()

    await site.transit("START_EMERGENCY_DECOMMISSION")
    await expect_rpc_status(node.enroll(), "is decommissioning or retired")
    await site.transit("RETIRE")
    await expect_rpc_status(node.enroll(), "is decommissioning or retired")
    node.node = ""
    await site.list(node, "n2")
    assert not await node.enroll()


async def test_only_a_node_specific_token_unbinds_its_tpm(site: TpmSite) -> None:
    waiting = (await site.zone.token(needs_approval=True), "n1", new_tls_key())
    await site.zone.enroll(*waiting)
    node = await site.bound()
    await expect_rpc_status(site.zone.enroll(*waiting), "is already in use")
    plain = await site.enroll_without_tpm()
    assert not site.binding().endorsement_key
    assert site.zone.audited("node.tpm_released")
    await plain.recover(new_tls_key())
    await expect_rpc_status(node.recover(), "was released")
    assert await node.enroll()


async def test_controller_without_autonomy_to_create_nodes_can_still_reenroll_them(
    site: TpmSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, new = await site.bound(), await site.machine()
    await site.list(new, "n2")
    monkeypatch.setattr(preconditions, "is_autonomy_restricted", lambda *_: True)
    assert (
        await expect_rpc_status(new.enroll(), "not allowed to create nodes while disconnected")
        == grpc.StatusCode.UNAVAILABLE
    )
    await node.clear()
    assert not await node.enroll()


async def test_old_disk_copy_cannot_confirm_a_wipe(site: TpmSite) -> None:
    node = await site.enroll_without_tpm()
    assert not await node.link()
    copied = node.own
    await site.list(node, "n1")
    assert not await node.enroll()
    await site.transit("START_EMERGENCY_DECOMMISSION")

    async def confirm(own: Credentials) -> None:
        leaf, calls = to_der(own.leaf), site.zone.join
        order = (await calls.GetWipeOrder(join_pb2.GetWipeOrderRequest(certificate=leaf))).order
        signature = await asyncio.to_thread(sign_with_tls_key, own.key, wiped_message(order, data_wiped=False))
        await calls.ConfirmWipe(join_pb2.ConfirmWipeRequest(certificate=leaf, order=order, signature=signature))

    await expect_rpc_status(confirm(copied), NOT_BOUND)
    await confirm(node.own)
    await expect_rpc_status(node.enroll(), "is decommissioning or retired")


def test_a_binding_moves_with_its_node_and_no_other_site_changes_it() -> None:
    root = root_controller()
    own, hostile, _ = (child_controller(root, f"{domain}-control", domain) for domain in "abc")

    def bind(proposal: Proposal, domain: str, *, creates: bool = True) -> None:
        context = WriteContext(proposal, "user:test", False)
        if creates:
            draft_node(context, domain, "nodes/n1", node_pb2.NodeSpec(), None)
        binding = tpm_pb2.TpmBinding(endorsement_key=proposal.identity.domain)
        context.write(domain, "nodes/n1", TPM_BINDING, binding)

    own.submit(lambda p: bind(p, "a"))
    root.receive_from(own)
    hostile.submit(lambda p: bind(p, "b"))
    hostile.submit(lambda p: bind(p, "a", creates=False))
    root.receive_from(hostile)
    expected = tpm_pb2.TpmBinding(endorsement_key="a")
    assert read_binding_record(root.state, "n1", "a") == read_binding_record(root.state, "n1", DOMAIN) == expected
    root.submit(lambda p: move_node(p, "nodes/n1", "a", "c", principal="user:test", reason=""))
    assert read_active_binding(root.state, "c", "n1") == expected
    # It has never connected, so the move of its site waits for it.
    assert list(find_unmigrated_nodes(root.state, DomainMove(successor="c"), ["nodes/n1"])) == ["n1"]
