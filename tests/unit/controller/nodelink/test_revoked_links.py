"""Tests revoking the certificates of connected nodes and relays, over mTLS."""

from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.fleet.revocation.entries import RevokedCaller
from controller.fleet.revocation.targets import revocation_subject
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import REVOCATION
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.v1 import revocation_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, ScriptedRelay
from tools.lab.waiting import until


class MtlsHarness:
    """A controller that uses mTLS, with the nodes n1 and n2."""

    def __init__(self, controller: Controller, tree: CertificateTree) -> None:
        self.controller = controller
        self.tree = tree

    def leaf(self, name: str, kind: Kind = Kind.NODE, at: datetime | None = None) -> Credentials:
        return self.tree.leaf(ROOT, kind, name, at=at).read()

    async def revoke(self, principal: str) -> None:
        """Revokes all certificates issued to an identity so far."""
        spec = revocation_pb2.RevocationSpec(reason="lost")
        spec.certificates.identity.principal = principal
        before = self.tree.made_at + timedelta(seconds=1)
        spec.certificates.identity.issued_before.FromDatetime(before.replace(microsecond=0))
        subject = revocation_subject(spec.certificates)
        await self.controller.submit(lambda p: p.write(ROOT, subject, REVOCATION, spec, principal="user:admin"))

    def agent(self, node: str, shown: Credentials) -> ScriptedAgent:
        return ScriptedAgent(self.controller, node, shown=shown)

    def audited(self) -> set[tuple[str, str]]:
        return {
            (item.write.body().principal, item.write.body().reason) for item in self.controller.replica.state.audits
        }


@pytest.fixture
async def harness(tmp_path: Path, certificate_tree: CertificateTree) -> AsyncIterator[MtlsHarness]:
    directory = ControllerDirectory(tmp_path / "controller", certificate_tree)
    async with directory.serve() as controller:
        for node in ("n1", "n2"):
            await controller.create_node(node)
        yield MtlsHarness(controller, certificate_tree)


async def wait_for_stream_error(call: Any) -> grpc.aio.AioRpcError:
    """Returns the error with which a stream closes."""
    with pytest.raises(grpc.aio.AioRpcError) as ended:  # noqa: PT012 frames may come before
        while await call.read() is not grpc.aio.EOF:
            pass
    return ended.value


async def test_revoked_node_is_disconnected_and_readmitted_with_a_new_certificate(harness: MtlsHarness) -> None:
    old = harness.leaf("n1")
    agent, other = harness.agent("n1", old), harness.agent("n2", harness.leaf("n2"))
    assert (await agent.handshake()).HasField("welcome")
    assert (await other.handshake()).HasField("welcome")
    await harness.revoke("node:n1")
    ended = await wait_for_stream_error(agent.call)
    assert ended.code() is grpc.StatusCode.UNAUTHENTICATED
    assert "was revoked" in str(ended.details())
    await other.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
    assert await other.receive("heartbeat_ack")
    again = harness.agent("n1", old)
    assert (await wait_for_stream_error(again.call)).code() is grpc.StatusCode.UNAUTHENTICATED
    (revoked_caller,) = harness.controller.host.signals.read(RevokedCaller)
    assert revoked_caller.principal == "node:n1"
    await until(lambda: ("node:n1", "CERTIFICATE_REVOKED") in harness.audited())
    renewed = harness.agent("n1", harness.leaf("n1", at=utc_now() + timedelta(seconds=2)))
    assert (await renewed.handshake()).HasField("welcome")


async def test_relayed_node_is_checked_against_its_own_certificate(harness: MtlsHarness) -> None:
    relay = ScriptedRelay(harness.controller, shown=harness.leaf("relay-1", Kind.RELAY))
    await relay.handshake()
    old = harness.leaf("n1")
    assert (await relay.connect_node(0, "n1", vouching=old)).HasField("welcome")
    assert (await relay.connect_node(1, "n2", vouching=harness.leaf("n2"))).HasField("welcome")

    await harness.revoke("node:n1")

    goodbye = (await relay.receive_for_node(0)).response.goodbye
    assert goodbye.reason == nodelink_pb2.LINK_END_IDENTITY
    assert (await relay.receive_for_node(0)).HasField("closed")
    await relay.close(0)
    again = await relay.connect_node(0, "n1", vouching=old)
    assert again.goodbye.reason == nodelink_pb2.LINK_END_IDENTITY
    assert "was revoked" in again.goodbye.message
    assert "n2" in {link.node for link in harness.controller.host.node_links.links}
    await until(
        lambda: (
            [revoked_caller.principal for revoked_caller in harness.controller.host.signals.read(RevokedCaller)]
            == ["node:n1"]
        )
    )


async def test_revoked_relay_is_disconnected_with_all_its_nodes(harness: MtlsHarness) -> None:
    presented = harness.leaf("relay-1", Kind.RELAY)
    relay = ScriptedRelay(harness.controller, shown=presented)
    await relay.handshake()
    assert (await relay.connect_node(0, "n1", vouching=harness.leaf("n1"))).HasField("welcome")
    await harness.revoke("relay:relay-1")
    assert (await wait_for_stream_error(relay.call)).code() is grpc.StatusCode.UNAUTHENTICATED
    await until(lambda: not harness.controller.host.relay_links.streams)
    await until(lambda: not len(harness.controller.host.node_links.links))
    again = ScriptedRelay(harness.controller, shown=presented)
    assert (await wait_for_stream_error(again.call)).code() is grpc.StatusCode.UNAUTHENTICATED
