"""Tests the limits on compromised and withdrawn CAs, and the reporting of clients that still use their certificates."""

from asyncio import to_thread
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest

from controller.auth.key_proofs import create_proof
from controller.features.rotation.status import build_rotation_status, read_pending_csr, report_key
from controller.fleet.trust import read_domain_trust
from controller.pki.signing import Ed25519Signer
from federation.writes.proposal import Proposal
from souverix.client import Context
from souverix.client.client import create_renewer
from souverix.internal.v1 import sync_pb2_grpc
from souverix.internal.v1.records_pb2 import TrustReport
from souverix.node.join import _is_ca_rotated_out
from souverix.node.link.certificates import AgentCertificate
from souverix.node.logs import EventLog
from souverix.trust.ca import new_csr
from souverix.trust.certificates import fingerprint
from souverix.trust.channels import ClientTls
from souverix.trust.files import Credentials, TrustFiles
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.trust.root_ca_rotation import is_bundle_installed
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_MANUAL as MANUAL
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_OFFLINE as OFFLINE
from souverix.v1.rotation_pb2 import StartRotationRequest
from tests.unit.controller.features.rotation.rotation_tree import (
    REGION,
    WHO_AM_I,
    ZONE,
    RotationTree,
    expect_api_error,
    recover_credentials,
    run_rotation_tree,
)
from tools.lab.channels import open_channel
from tools.lab.rotation import FINISH, SWITCH, Operator
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

CHILD = f"{ZONE}-control"


@pytest.fixture
async def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RotationTree]:
    async with run_rotation_tree(tmp_path, monkeypatch) as running:
        running.operator = Operator(running.federation, REGION)
        yield running


async def test_link_using_a_compromised_ca_requires_the_signing_key(tree: RotationTree) -> None:
    key, stolen = new_tls_key(), tree.federation.certificates.issuer(ZONE)
    real, signer = tree.credentials(ZONE), tree.hosts[ZONE].replica.signer.current
    leaf = stolen.issue(key.public_key(), Kind.CONTROLLER, CHILD, real.leaf.not_valid_before_utc)
    thief = Credentials(key, (leaf, *stolen.intermediates), real.roots)
    tls = ClientTls.from_credentials(thief, thief.controller_name(levels_up=1))
    authenticator = tree.hosts[REGION].authenticator
    assert authenticator is not None
    since = StartRotationRequest().compromise_time
    since.GetCurrentTime()

    async with open_channel(tree.federation.address(REGION), (), tls) as channel:
        connect = sync_pb2_grpc.SyncServiceStub(channel).Connect
        earlier = connect()
        await until(
            lambda: fingerprint(leaf) in [c.fingerprint for c in authenticator.get_active_clients()],
            "the thief's session",
        )
        await to_thread(tree.operator.start, ZONE, compromise_time=since)
        copied = create_proof(signer, fingerprint(real.leaf))
        by_own_key = create_proof(Ed25519Signer.generate(), fingerprint(leaf))
        for call in (earlier, *(connect(metadata=tuple(metadata)) for metadata in ([], copied, by_own_key))):
            assert await call.code() == grpc.StatusCode.UNAUTHENTICATED
            assert "sync links authenticated with its signing key" in await call.details()

    await tree.stop(ZONE)
    await tree.start(ZONE)
    await to_thread(tree.operator.advance, ZONE, SWITCH)
    await to_thread(tree.operator.advance, ZONE, FINISH)


async def test_report_is_accepted_only_for_its_own_domain_and_from_its_own_controller(tree: RotationTree) -> None:
    await tree.stop(ZONE)
    await to_thread(tree.operator.start, ZONE)
    region = tree.hosts[REGION].replica
    trust = read_domain_trust(region.state, ZONE)
    assert trust is not None
    report = TrustReport()
    progress = report.rotations.add(id=trust.rotation.id, phase=trust.rotation.phase, request=new_csr(new_tls_key()))

    def by_another(proposal: Proposal) -> bytes:
        proposal.write(*report_key(ZONE), report, principal="user:mallory")
        return read_pending_csr(proposal, trust)

    assert not (await region.journal().submit(by_another)).value

    progress.request = bytes(100_000)
    progress.stragglers.listed.add(domain=REGION, principal="controller:global-control")

    def by_a_taken_one(proposal: Proposal) -> None:
        proposal.write(*report_key(ZONE), report, principal="user:mallory")
        status = build_rotation_status(proposal, trust, lambda _: True)
        named = {(entry.domain, entry.principal) for entry in status.stragglers.listed}
        assert named == {(ZONE, f"ca:{ZONE}"), (ZONE, f"controller:{CHILD}")}
        assert not status.request

    await tree.start(ZONE)
    await tree.hosts[ZONE].replica.journal().submit(by_a_taken_one)


async def test_stragglers_are_listed_and_do_not_block_a_later_rotation(tree: RotationTree) -> None:
    operator, bob = tree.operator, Operator(tree.federation, ZONE)
    old, agent_key = await tree.add_node(ZONE, "away")
    addresses = [tree.federation.enrollment_address(ZONE)]
    assert not await to_thread(_is_ca_rotated_out, old, addresses)
    await to_thread(bob.follow)
    await to_thread(operator.start, ZONE)
    await to_thread(operator.advance, ZONE, SWITCH)
    await tree.until_stragglers(ZONE, {"node:away": OFFLINE, "user:operator": MANUAL})
    await to_thread(operator.advance, ZONE, FINISH, force=True)

    await to_thread(operator.start, ZONE)
    await to_thread(operator.advance, ZONE, SWITCH)
    await tree.until_stragglers(ZONE, {"node:away": OFFLINE, "user:operator": MANUAL})
    assert "souverixctl auth join" in (await expect_api_error(bob.call, WHO_AM_I)).next_step
    await to_thread(operator.advance, ZONE, FINISH)
    assert await to_thread(_is_ca_rotated_out, old, addresses)

    authenticator = tree.hosts[ZONE].authenticator
    assert authenticator is not None
    bundle = authenticator.trust_bundle()
    assert bundle is not None
    files = TrustFiles.in_directory(tree.federation.certificates.leaf(ZONE, Kind.NODE, "away"))
    certificate = AgentCertificate(files, EventLog("away"))
    certificate.replace(await recover_credentials(tree, old, agent_key))
    restarted = AgentCertificate(files, EventLog("away"))
    assert is_bundle_installed(restarted.installed_trust(), bundle)


async def test_user_can_renew_before_the_controller_switches_its_certificate(
    tree: RotationTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    bob, issuer = Operator(tree.federation, ZONE), tree.hosts[ZONE].issuer
    name = tree.federation.certificates.server_name(ZONE)
    context = Context(server=tree.federation.server(ZONE), tls=str(bob.directory), server_name=name)
    assert issuer is not None
    monkeypatch.setattr("controller.pki.renewal.ControllerCertificateRenewer._is_due", lambda _: False)
    await to_thread(tree.operator.start, ZONE)
    await to_thread(tree.operator.advance, ZONE, SWITCH)
    await until(lambda: issuer.has_ca_changed_since(tree.credentials(ZONE).leaf), "the new authority")
    await to_thread(create_renewer(context).renew)
    notes: list[str] = []
    await to_thread(create_renewer(context).apply_ca_rotations, notes.append)
    assert not notes
