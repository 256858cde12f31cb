"""Tests RevocationService, and the revocation of decommissioned nodes."""

import asyncio
import time
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from controller.config.sections import AccessSection
from controller.fleet.revocation import entries
from controller.fleet.revocation.entries import RevokedCaller, RevokedCallers
from souverix.trust.ca import MAX_LEAF_LIFETIME
from souverix.trust.certificates import fingerprint, to_der, to_pem
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind
from souverix.v1 import (
    access_pb2,
    attention_pb2,
    authority_pb2,
    domain_pb2,
    lifecycle_pb2,
    node_pb2,
    options_pb2,
    revocation_pb2,
)
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_root, serve_zone
from tools.lab.waiting import DEADLINE_S, until

ALICE: Any = {"metadata": (("souverix-principal", "user:alice"),)}
ADMIN: Any = {"metadata": (("souverix-principal", "user:admin"),)}
ONE = "a1" * 32


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    """The root's controller, with region-a below it."""
    async with serve_root(tmp_path / "root", access=AccessSection("enforce", ("user:admin",))) as controller:
        creation = domain_pb2.CreateDomainRequest(domain_id="region-a")
        creation.spec.parent = ROOT
        await controller.stub.CreateDomain(creation, **ADMIN)
        yield controller


def revoke_request(**fields: Any) -> revocation_pb2.RevokeCertificateRequest:
    return revocation_pb2.RevokeCertificateRequest(**{"reason": "lost", "domain": "region-a", **fields})


def of_node(name: str = "n1", **fields: Any) -> revocation_pb2.RevokeCertificateRequest:
    request = revoke_request(**fields)
    request.identity.principal = f"node:{name}"
    return request


async def revoke(controller: Controller, request: revocation_pb2.RevokeCertificateRequest) -> Any:
    return (await controller.stub.RevokeCertificate(request, **ADMIN)).revocation


async def test_owner_and_expiry_are_read_from_the_certificate(
    controller: Controller, certificate_tree: CertificateTree
) -> None:
    leaf = certificate_tree.leaf("region-a", Kind.USER, "bob").read().leaf
    for data in (to_pem([leaf]), b"Certificate:\n    Data:\n" + to_pem([leaf]), to_der(leaf)):
        made = await revoke(controller, revoke_request(certificate=data))
        assert made.name == f"domains/region-a/revocations/sha256-{fingerprint(leaf)}"
        assert (made.update_principal, made.last_controller) == ("user:admin", "global-control")
        assert made.spec.expire_time.ToDatetime() == leaf.not_valid_after_utc.replace(tzinfo=None)
    error = await expect_rpc_error(
        controller.stub.RevokeCertificate(revoke_request(certificate=to_der(leaf), domain=ROOT), **ADMIN)
    )
    assert (error.code, error.info.metadata["domain"]) == (grpc.StatusCode.INVALID_ARGUMENT, "region-a")
    assert "domain region-a, not global" in error.message


async def test_machine_certificate_revocation_outlives_its_renewals(
    controller: Controller, certificate_tree: CertificateTree
) -> None:
    leaf = certificate_tree.leaf("region-a", Kind.NODE, "n1").read().leaf
    ends = leaf.not_valid_after_utc.replace(tzinfo=None)
    made = await revoke(controller, revoke_request(certificate=to_der(leaf)))
    assert made.spec.principal == "node:n1"
    assert made.spec.expire_time.ToDatetime() >= ends + MAX_LEAF_LIFETIME
    end = Timestamp(seconds=int(time.time()) + 3600)
    by_fingerprint = revoke_request(fingerprint=ONE, certificate_expire_time=end)
    made = await revoke(controller, by_fingerprint)
    assert made.spec.principal == ""
    assert made.spec.expire_time.seconds == end.seconds + MAX_LEAF_LIFETIME.total_seconds()
    by_number = revoke_request(serial_number="1f", certificate_expire_time=end)
    assert (await revoke(controller, by_number)).spec.expire_time == end


async def test_ca_is_revoked_in_its_issuing_domain_and_the_root_ca_cannot_be_revoked(
    controller: Controller, certificate_tree: CertificateTree
) -> None:
    region = to_der(certificate_tree.authorities["region-a"].certificate)
    error = await expect_rpc_error(controller.stub.RevokeCertificate(revoke_request(certificate=region), **ADMIN))
    assert (error.code, error.info.metadata["domain"]) == (grpc.StatusCode.INVALID_ARGUMENT, ROOT)
    made = await revoke(controller, revoke_request(certificate=region, domain=""))
    assert made.domain == ROOT
    top = to_der(certificate_tree.authorities[ROOT].certificate)
    assert (await revoke(controller, revoke_request(certificate=top, domain=ROOT))).domain == ROOT
    root = to_der(certificate_tree.root.certificate)
    error = await expect_rpc_error(
        controller.stub.RevokeCertificate(revoke_request(certificate=root, domain=ROOT), **ADMIN)
    )
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
    assert "rotate the root CA instead" in error.message


async def test_latest_identity_revocation_takes_precedence(controller: Controller) -> None:
    before_s = time.time()
    first = await revoke(controller, of_node())
    revoked_s = first.spec.certificates.identity.issued_before.seconds
    assert before_s <= revoked_s <= time.time() + 1
    ends_s = first.spec.expire_time.seconds
    assert ends_s == revoked_s + MAX_LEAF_LIFETIME.total_seconds()
    earlier = of_node(etag=first.etag)
    earlier.identity.issued_before.seconds = revoked_s - 1000
    second = await revoke(controller, earlier)
    assert second.spec.certificates.identity.issued_before.seconds == revoked_s
    assert second.etag != first.etag
    error = await expect_rpc_error(controller.stub.RevokeCertificate(of_node(etag=first.etag), **ADMIN))
    assert (error.code, error.info.reason) == (grpc.StatusCode.ABORTED, "ETAG_MISMATCH")
    future = of_node()
    future.identity.issued_before.seconds = int(time.time()) + 3600
    error = await expect_rpc_error(controller.stub.RevokeCertificate(future, **ADMIN))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT


async def test_list_returns_active_revocations(controller: Controller) -> None:
    now_s = int(time.time())
    await revoke(controller, of_node("n1"))
    await revoke(controller, of_node("n2", domain=ROOT))
    short = revoke_request(serial_number="2f", certificate_expire_time=Timestamp(seconds=now_s + 1))
    named = await revoke(controller, short)

    async def ids(**fields: Any) -> list[str]:
        request = revocation_pb2.ListRevocationsRequest(**fields)
        reply = await controller.stub.ListRevocations(request, **ADMIN)
        return [revocation.id for revocation in reply.revocations]

    both = [f"identity-node-{name}" for name in ("n2", "n1")]
    await until(lambda: time.time() >= now_s + 1)
    assert await ids() == both
    assert await ids(domain=ROOT) == ["identity-node-n2"]
    assert await ids(domain=ROOT, include_subtree=True, principal="node:n1") == ["identity-node-n1"]
    assert await ids(domain="region-a", show_expired=True) == ["identity-node-n1", "serial-2f"]
    request = revocation_pb2.GetRevocationRequest(name=named.name)
    assert (await controller.stub.GetRevocation(request, **ADMIN)).revocation.expired
    for name, code in (
        ("domains/region-a/revocations/serial-1f", grpc.StatusCode.NOT_FOUND),
        ("domains/region-a/bindings/b1", grpc.StatusCode.INVALID_ARGUMENT),
        ("domains/region-a/revocations/other", grpc.StatusCode.INVALID_ARGUMENT),
    ):
        request = revocation_pb2.GetRevocationRequest(name=name)
        error = await expect_rpc_error(controller.stub.GetRevocation(request, **ADMIN))
        assert error.code is code


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"fingerprint": ONE, "reason": " "}, "reason"),
        ({"fingerprint": "12"}, "fingerprint"),
        ({"serial_number": "xyz"}, "serial_number"),
        ({"certificate": b"none"}, "certificate"),
        ({"certificate": b"", "certificate_expire_time": Timestamp(seconds=1)}, "certificate_expire_time"),
    ],
)
async def test_invalid_revocation_target_is_rejected(
    controller: Controller, fields: dict[str, Any], field: str
) -> None:
    request = revoke_request(**fields)
    error = await expect_rpc_error(controller.stub.RevokeCertificate(request, **ADMIN))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def test_nothing_is_written_for_a_dry_run_or_an_expired_certificate(controller: Controller) -> None:
    tried = await controller.stub.RevokeCertificate(of_node(validate_only=True), **ADMIN)
    assert tried.revocation.id == "identity-node-n1"
    assert not tried.receipt.domain
    over = revoke_request(fingerprint=ONE, certificate_expire_time=Timestamp(seconds=1000))
    error = await expect_rpc_error(controller.stub.RevokeCertificate(over, **ADMIN))
    assert error.code is grpc.StatusCode.FAILED_PRECONDITION
    listed = await controller.stub.ListRevocations(revocation_pb2.ListRevocationsRequest(), **ADMIN)
    assert not listed.revocations


async def test_retried_request_returns_the_original_result(controller: Controller) -> None:
    request = of_node(request_id="r1")
    first = await controller.stub.RevokeCertificate(request, **ADMIN)
    again = await controller.stub.RevokeCertificate(request, **ADMIN)
    assert again.receipt.repeated_request
    assert again.revocation == first.revocation


async def test_only_domain_admins_can_revoke(controller: Controller) -> None:
    error = await expect_rpc_error(controller.stub.RevokeCertificate(of_node(), **ALICE))
    assert (error.code, error.info.metadata["role"]) == (grpc.StatusCode.PERMISSION_DENIED, "domain-admin")
    spec = access_pb2.RoleBindingSpec(role=options_pb2.ROLE_DOMAIN_ADMIN, members=["user:alice"])
    await controller.stub.CreateRoleBinding(
        access_pb2.CreateRoleBindingRequest(domain="region-a", binding_id="b1", spec=spec), **ADMIN
    )
    await controller.stub.RevokeCertificate(of_node(), **ALICE)
    error = await expect_rpc_error(controller.stub.RevokeCertificate(of_node(domain=ROOT), **ALICE))
    assert error.code is grpc.StatusCode.PERMISSION_DENIED


async def test_per_domain_limit_applies_only_to_new_revocations(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entries, "MAX_ACTIVE_REVOCATIONS", 2)
    for name in ("n1", "n2"):
        await revoke(controller, of_node(name))
    error = await expect_rpc_error(controller.stub.RevokeCertificate(of_node("n3"), **ADMIN))
    assert (error.code, error.info.reason) == (grpc.StatusCode.RESOURCE_EXHAUSTED, "TOO_MANY_REVOCATIONS")
    await revoke(controller, of_node("n1"))
    await revoke(controller, of_node("n3", domain=ROOT))


async def test_disconnected_zone_can_revoke_its_own_certificates_but_not_upstream_ones(tmp_path: Path) -> None:
    """A lost certificate can be revoked locally, even by a zone without authority or autonomy."""
    async with serve_zone(tmp_path, authority_pb2.Autonomy(), "global-control") as (zone, _):
        made = await zone.stub.RevokeCertificate(of_node(domain=""))
        assert made.revocation.domain == "edge-a1"
        assert not made.receipt.unconfirmed
        error = await expect_rpc_error(zone.stub.RevokeCertificate(of_node(domain=ROOT)))
        assert (error.code, error.info.reason) == (grpc.StatusCode.PERMISSION_DENIED, "DOMAIN_OUT_OF_SCOPE")


async def test_continued_use_of_a_revoked_certificate_raises_an_attention_item(controller: Controller) -> None:
    callers = RevokedCallers(controller.replica.steady_clock.now_ms)
    controller.host.signals.provide(RevokedCaller, callers.recent)
    callers.record_rejection("region-a", "controller:region-a-control", "it was revoked")
    kind = attention_pb2.ATTENTION_KIND_REVOKED_CALLER
    watch = controller.stub.WatchAttentionItems(attention_pb2.WatchAttentionItemsRequest(kinds=[kind]), **ADMIN)
    async with asyncio.timeout(DEADLINE_S):
        while (frame := await watch.read()).HasField("bookmark"):
            pass
    item = frame.changed if frame.HasField("changed") else frame.existing
    assert (item.resource, item.domain) == ("controllers/region-a-control", ROOT)
    assert "controller:region-a-control is still sending requests" in item.cause


@pytest.mark.parametrize(
    ("node_kind", "principal"), [(node_pb2.NODE_KIND_UNSPECIFIED, "node:n1"), (node_pb2.NODE_KIND_RELAY, "relay:n1")]
)
async def test_decommissioning_first_revokes_the_nodes_certificates(
    controller: Controller, certificate_tree: CertificateTree, node_kind: node_pb2.NodeKind, principal: str
) -> None:
    """A relay's agent has the relay's certificate, so that is what is revoked."""
    spec = node_pb2.NodeSpec(kind=node_kind)
    await controller.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1", spec=spec), **ADMIN)

    async def move(transition: str, **fields: Any) -> Any:
        request = node_pb2.TransitionNodeRequest(
            name="nodes/n1", transition=f"LIFECYCLE_TRANSITION_{transition}", **fields
        )
        return await controller.stub.TransitionNode(request, **ADMIN)

    confirm = {"step": lifecycle_pb2.DECOMMISSION_STEP_CERTIFICATES_REVOKED}
    controller.replica.credentials = ReloadedCredentials(certificate_tree.controller(ROOT))
    identity = revocation_pb2.RevokedIdentity(principal=principal)
    old = revoke_request(domain=ROOT, identity=identity)
    old.identity.issued_before.seconds = int(time.time() - timedelta(days=1).total_seconds())
    await revoke(controller, old)
    for transition in ("ENROLL", "ACTIVATE"):
        await move(transition)
    await move("START_DECOMMISSION", reason="end of life")
    with pytest.raises(grpc.aio.AioRpcError, match=f"souverixctl pki revoke {principal}"):
        await move("CONFIRM_DECOMMISSION_STEP", **confirm)
    await revoke(controller, revoke_request(domain=ROOT, identity=identity))
    await move("CONFIRM_DECOMMISSION_STEP", step=lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED)
    done = await move("CONFIRM_DECOMMISSION_STEP", **confirm)
    assert lifecycle_pb2.DECOMMISSION_STEP_CERTIFICATES_REVOKED in done.node.lifecycle.completed_steps
    audited = [
        item.write.body()
        for item in controller.replica.state.audits
        if item.write.body().action.endswith("RevokeCertificate")
    ]
    assert [record.principal for record in audited] == ["user:admin"] * 2
    assert audited[0].resource == f"domains/{ROOT}/revocations/identity-{principal.replace(':', '-')}"
