"""Tests wipe orders and their confirmation over TLS."""

from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest

from souverix.agent.v1 import join_pb2
from souverix.trust.agent_proofs import wiped_message
from souverix.trust.certificates import to_der
from souverix.trust.files import Credentials, TrustFiles
from souverix.trust.identity import Kind
from souverix.trust.keys import TlsKey, sign_with_tls_key
from souverix.v1 import lifecycle_pb2, node_pb2, revocation_pb2
from tests.unit.controller.enrollment_harness import (
    DOMAIN,
    EnrollmentHarness,
    create_enrollment_files,
    serve_enrollment,
)
from tests.unit.controller.single_controllers import expect_rpc_error


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[EnrollmentHarness]:
    """A controller with the nodes edge-7 and edge-8."""
    async with serve_enrollment(create_enrollment_files(tmp_path / "federation")) as running:
        for node in ("edge-7", "edge-8"):
            await running.stub.CreateNode(node_pb2.CreateNodeRequest(node_id=node))
        yield running


def certificate(zone: EnrollmentHarness, name: str, kind: Kind = Kind.NODE) -> Credentials:
    return TrustFiles.in_directory(zone.federation.certificates.issue(DOMAIN, kind, name)).read()


async def begin_emergency(zone: EnrollmentHarness, node: str) -> None:
    transition = lifecycle_pb2.LIFECYCLE_TRANSITION_START_EMERGENCY_DECOMMISSION
    request = node_pb2.TransitionNodeRequest(name=f"nodes/{node}", transition=transition, reason="stolen")
    await zone.stub.TransitionNode(request)


async def lifecycle(zone: EnrollmentHarness, node: str) -> lifecycle_pb2.LifecycleState:
    reply = await zone.stub.GetNode(node_pb2.GetNodeRequest(name=f"nodes/{node}"))
    found: lifecycle_pb2.LifecycleState = reply.node.lifecycle
    return found


async def order(zone: EnrollmentHarness, presented: Credentials) -> str:
    """Returns the order for the owner of a certificate, or the reason why there is none."""
    call = zone.join.GetWipeOrder(join_pb2.GetWipeOrderRequest(certificate=to_der(presented.leaf)))
    try:
        return str((await call).order)
    except grpc.aio.AioRpcError:
        error = await expect_rpc_error(call)
        return str(error.info.reason)


def confirmation(presented: Credentials, key: TlsKey, order: str) -> join_pb2.ConfirmWipeRequest:
    return join_pb2.ConfirmWipeRequest(
        certificate=to_der(presented.leaf),
        order=order,
        data_wiped=True,
        signature=sign_with_tls_key(key, wiped_message(order, data_wiped=True)),
    )


async def test_only_emergency_decommissioning_issues_a_wipe_order(zone: EnrollmentHarness) -> None:
    lost, other = certificate(zone, "edge-7"), certificate(zone, "edge-8")
    person = certificate(zone, "edge-7", Kind.USER)
    assert await order(zone, lost) == "WIPE_NOT_REQUESTED"
    revoked = revocation_pb2.RevokedIdentity(principal="user:edge-7")
    await zone.stub.RevokeCertificate(revocation_pb2.RevokeCertificateRequest(identity=revoked, reason="lost"))
    await begin_emergency(zone, "edge-7")
    assert (await order(zone, lost)).startswith("global/nodes/edge-7/")
    for shown in (other, person):
        assert await order(zone, shown) == "WIPE_NOT_REQUESTED"


async def test_confirmation_is_accepted_once_and_only_for_its_order(zone: EnrollmentHarness) -> None:
    lost, other = certificate(zone, "edge-7"), certificate(zone, "edge-8")
    await begin_emergency(zone, "edge-7")
    await begin_emergency(zone, "edge-8")
    ordered, of_other = await order(zone, lost), await order(zone, other)
    for forged in (
        confirmation(lost, other.key, ordered),
        confirmation(lost, lost.key, of_other),
        confirmation(other, other.key, ordered),
    ):
        error = await expect_rpc_error(zone.join.ConfirmWipe(forged))
        assert error.info.reason == "WIPE_PROOF_INVALID"
    assert (await lifecycle(zone, "edge-7")).wipe_not_confirmed

    for _ in range(2):  # The first answer may have been lost.
        await zone.join.ConfirmWipe(confirmation(lost, lost.key, ordered))
    assert (await lifecycle(zone, "edge-7")).phase == lifecycle_pb2.LIFECYCLE_PHASE_RETIRED
    assert await order(zone, lost) == "WIPE_NOT_REQUESTED"
    assert (await lifecycle(zone, "edge-8")).wipe_not_confirmed
    (record,) = zone.audited("node.wiped")
    assert record.principal == "node:edge-7"
