"""Tests a real agent and controller over TLS, with an attacker between them who has a relay's key."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Literal

import grpc.aio
import pytest

from federation.events.aspects import ACTUAL_STATE, AGENT_KEY, RECONNECT_INCIDENT
from federation.writes.placement import move_node
from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc
from souverix.node.link import link
from souverix.node.link.certificates import load_agent_certificate
from souverix.node.link.connection import new_dialler
from souverix.node.relay.session import unwrap_frame
from souverix.node.storage.statedir import Database
from souverix.trust.certificates import to_der
from souverix.trust.channels import ListenerTls
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import CONTROLLER, ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.command_steps import EXPIRED, SUCCEEDED, duration, issue_command, wait_for_delivery
from tests.unit.controller.nodelink.real_agents import record, transfer_leadership
from tests.unit.node.agent_fixtures import NODE, command_frame, running_agent
from tests.unit.node.scripted_controller import fence
from tools.lab.waiting import until

Request = nodelink_pb2.ConnectRequest
Response = nodelink_pb2.ConnectResponse
Serve = Callable[[AsyncIterator[Request], Any], AsyncIterator[Response]]


FORGED = fence(epoch=1_000_000, controller=CONTROLLER)


@pytest.fixture
def directory(tmp_path: Path, certificate_tree: CertificateTree) -> ControllerDirectory:
    return ControllerDirectory(tmp_path / "controller", certificate_tree, enrollment="open", heartbeat_interval_s=0.1)


@pytest.fixture
async def controller(directory: ControllerDirectory) -> AsyncIterator[Controller]:
    async with directory.serve() as controller:
        yield controller


@asynccontextmanager
async def thief(controller: Controller, serve: Serve) -> AsyncIterator[str]:
    """Serves agents with a relay's certificate. Yields the address."""
    assert controller.certificates is not None
    credentials = ReloadedCredentials(controller.certificates.leaf(ROOT, Kind.RELAY, "relay-1"))
    servicer: Any = type("Thief", (), {"Connect": staticmethod(serve)})
    server = grpc.aio.server()
    nodelink_pb2_grpc.add_NodeLinkServiceServicer_to_server(servicer, server)
    port = server.add_secure_port("127.0.0.1:0", ListenerTls(credentials).credentials())
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


@asynccontextmanager
async def node(
    controller: Controller, path: Path, *addresses: str, direct: bool = True, **more: Any
) -> AsyncIterator[Database]:
    """Runs the agent with a certificate. It dials `addresses` first, and then the controller if `direct`."""
    assert controller.certificates is not None
    files = controller.certificates.leaf(ROOT, Kind.NODE, NODE)
    certificate = load_agent_certificate(files, NODE, [Kind.NODE])
    async with running_agent(
        path / "agent",
        *addresses,
        *([controller.address] if direct else []),
        dialler=new_dialler(certificate),
        credentials=certificate.current,
        **more,
    ) as database:
        yield database


def tampering_relay(controller: Controller, change: Callable[[Request], list[Request]]) -> Serve:
    """Forwards a stream to the controller, with `change` applied to the agent's frames."""
    channel = controller.channel_as(controller.leaf(Kind.RELAY, "relay-1"))

    async def serve(requests: AsyncIterator[Request], context: Any) -> AsyncIterator[Response]:
        changed = (tampered async for request in requests for tampered in change(request))
        async for frame in nodelink_pb2_grpc.NodeLinkServiceStub(channel).Connect(changed):
            yield frame

    return serve


async def answers_its_controller(controller: Controller) -> None:
    await until(lambda: record(controller, ACTUAL_STATE) is not None)
    await wait_for_delivery(controller, (await issue_command(controller, NODE)).name, SUCCEEDED, NODE)


async def test_node_works_through_an_honest_relay(
    controller: Controller, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "CONFIRMATION_INTERVAL_S", 0.0)
    nonces, linked = set[bytes](), list[str]()

    def note(request: Request) -> list[Request]:
        nonces.add(request.heartbeat.nonce)
        return [request]

    async with (
        thief(controller, tampering_relay(controller, note)) as relay,
        node(controller, tmp_path, relay, on_linked=linked.append),
    ):
        await answers_its_controller(controller)
        await until(lambda: len(nonces) > 3)  # Each response makes the agent pick a new nonce.
    assert linked == [relay]


async def test_relay_cannot_impersonate_the_controller(controller: Controller, tmp_path: Path) -> None:
    async def play(requests: AsyncIterator[Request], context: Any) -> AsyncIterator[Response]:
        await anext(requests)
        yield Response(fence=FORGED, welcome={"domain": "elsewhere"})
        yield Response(fence=FORGED, command=command_frame("forged"))

    linked = list[str]()
    async with thief(controller, play) as relay, node(controller, tmp_path, relay, on_linked=linked.append) as database:
        await until(lambda: linked)
        assert linked == [controller.address]
        await answers_its_controller(controller)
        assert not database.rows("SELECT * FROM command WHERE command_id = 'forged'")
        assert database.node(NODE)["frames_refused"] == 1


async def test_node_retains_reports_that_a_relay_has_buffered(controller: Controller, tmp_path: Path) -> None:
    batches: list[nodelink_pb2.ReplayChunk] = []

    async def keep(requests: AsyncIterator[Request], context: Any) -> AsyncIterator[Response]:
        if not (await anext(requests)).hello.backlog_reports:
            return
        yield Response(fence=FORGED, custody_offer={})
        batches.append((await anext(requests)).replay_chunk)
        yield Response(fence=FORGED, report_ack={"sequence": len(batches[0].reports)})

    link_manager = controller.host.node_links.link_manager
    journal, link_manager.journal = link_manager.journal, None  # The controller is offline.
    async with thief(controller, keep) as relay, node(controller, tmp_path, relay) as database:
        await until(lambda: database.node(NODE)["frames_refused"])
        assert (batches[0].first_sequence, bool(batches[0].signature)) == (1, True)
        row = database.node(NODE)
        assert (row["acknowledged"], row["fence"], row["linked_program"]) == (0, None, None)
        link_manager.journal = journal
        await answers_its_controller(controller)


async def test_relay_cannot_keep_a_node_connected_by_answering_its_heartbeats(
    controller: Controller, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A relay might try this if it is revoked while the node is connected through it."""
    monkeypatch.setattr(link, "CONFIRMATION_INTERVAL_S", 0.0)
    monkeypatch.setattr(link, "CONFIRMATION_TIMEOUT_S", 0.0)
    monkeypatch.setattr(link, "MAX_SILENCE_LIMIT_S", 2.0)
    channel = controller.channel_as(controller.leaf(Kind.RELAY, "relay-1"))

    async def hold(requests: AsyncIterator[Request], context: Any) -> AsyncIterator[Response]:
        call = nodelink_pb2_grpc.NodeLinkServiceStub(channel).Connect()
        for _ in ("challenge", "welcome"):
            await call.write(await anext(requests))
            yield await call.read()
        call.cancel()
        async for request in requests:
            beat = request.heartbeat
            yield Response(heartbeat_ack={"ping_ms": beat.ping_ms, "nonce": beat.nonce})

    linked = list[str]()
    async with thief(controller, hold) as relay, node(controller, tmp_path, relay, on_linked=linked.append):
        await until(lambda: controller.address in linked)
    assert linked[0] == relay


def damage_request(request: Request) -> list[Request]:
    signed = Request.FromString(request.signed.frame)
    for frame in (request, signed):
        if frame.HasField("replay_chunk"):
            frame.replay_chunk.chain_hash = bytes(32)
    if request.HasField("signed"):
        request.signed.frame = signed.SerializeToString()
    return [request]


async def test_relay_cannot_get_a_node_quarantined_by_corrupting_its_backlog(
    controller: Controller, tmp_path: Path
) -> None:
    async with running_agent(tmp_path / "agent", "127.0.0.1:1") as database:
        await until(lambda: database.rows("SELECT * FROM report"))
    linked = list[str]()
    async with (
        thief(controller, tampering_relay(controller, damage_request)) as relay,
        node(controller, tmp_path, relay, on_linked=linked.append),
    ):
        await until(lambda: controller.address in linked or record(controller, RECONNECT_INCIDENT))
        assert record(controller, RECONNECT_INCIDENT) is None
        await answers_its_controller(controller)
    assert linked[0] == relay


async def test_a_relay_cannot_change_the_hello(controller: Controller, tmp_path: Path) -> None:
    def changed(request: Request) -> list[Request]:
        if request.HasField("hello"):
            request.hello.agent_version = "from-the-relay"
        return [request]

    linked = list[str]()
    async with (
        thief(controller, tampering_relay(controller, changed)) as relay,
        node(controller, tmp_path, relay, on_linked=linked.append),
    ):
        await answers_its_controller(controller)
    assert linked == [controller.address]


@pytest.mark.parametrize("part", ["encryption_key", "voucher"])
async def test_relay_cannot_tamper_with_part_of_the_proof(
    controller: Controller, tmp_path: Path, part: Literal["encryption_key", "voucher"]
) -> None:
    def spoiled(request: Request) -> list[Request]:
        if request.HasField("proof"):
            request.proof.ClearField(part)
        return [request]

    key, linked = b"k" * 32, list[str]()
    more: dict[str, Any] = {"encryption_key": lambda: key, "on_linked": linked.append}
    async with node(controller, tmp_path, **more):
        await answers_its_controller(controller)
    async with (
        thief(controller, tampering_relay(controller, spoiled)) as relay,
        node(controller, tmp_path, relay, **more),
    ):
        await until(lambda: len(linked) == 2)
        assert record(controller, AGENT_KEY).encryption_key.public_key == key
        assert record(controller, RECONNECT_INCIDENT) is None


@pytest.mark.parametrize("confirmation_interval_s", [0.0, 240.0])
async def test_command_that_a_relay_delays_past_expiry_does_not_run(
    controller: Controller, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, confirmation_interval_s: float
) -> None:
    monkeypatch.setattr(link, "CONFIRMATION_INTERVAL_S", confirmation_interval_s)
    carry, results = tampering_relay(controller, lambda request: [request]), list[int]()

    async def noted(requests: AsyncIterator[Request]) -> AsyncIterator[Request]:
        async for request in requests:
            if (frame := Request.FromString(request.signed.frame)).HasField("result"):
                results.append(frame.result.state)
            yield request

    async def hold(requests: AsyncIterator[Request], context: Any) -> AsyncIterator[Response]:
        async for frame in carry(noted(requests), context):
            held = unwrap_frame(frame).command
            left_ms = held.expire_time.ToMilliseconds() - held.send_time.ToMilliseconds()
            if left_ms <= 2000:
                await asyncio.sleep(left_ms / 1000)
            yield frame

    async with thief(controller, hold) as relay, node(controller, tmp_path, relay):
        await answers_its_controller(controller)
        await issue_command(controller, NODE, ttl=duration(2))
        await until(lambda: len(results) > 1)
    assert results == [SUCCEEDED, EXPIRED]


async def test_a_node_behind_a_relay_follows_its_controller_to_the_next_leader(
    controller: Controller, directory: ControllerDirectory, tmp_path: Path
) -> None:
    async with (
        directory.serve("r2", standby=True) as second,
        thief(controller, tampering_relay(controller, lambda request: [request])) as to_first,
        thief(second, tampering_relay(second, lambda request: [request])) as to_second,
        node(controller, tmp_path, to_first, to_second),
    ):
        await answers_its_controller(controller)
        await transfer_leadership(controller, second)
        await answers_its_controller(second)


async def test_proofs_survive_controller_certificate_renewal_and_a_move(
    controller: Controller, tmp_path: Path, certificate_tree: CertificateTree
) -> None:
    assert controller.host.authenticator is not None
    held, linked, leaves = controller.host.authenticator.credentials, list[str](), list[bytes]()
    carry = tampering_relay(controller, lambda request: [request])

    async def note(requests: AsyncIterator[Request], context: Any) -> AsyncIterator[Response]:
        async for frame in carry(requests, context):
            leaves.extend(frame.authenticated.certificates[:1])
            yield frame

    await controller.declare("hall")
    async with (
        thief(controller, note) as relay,
        node(controller, tmp_path, relay, on_linked=linked.append, direct=False),
    ):
        await answers_its_controller(controller)
        certificate_tree.leaf(ROOT, Kind.CONTROLLER, CONTROLLER, into=held.files.certificate.parent)
        assert held.reload()
        await answers_its_controller(controller)
        assert len(linked) == 1
        await controller.submit(lambda p: move_node(p, f"nodes/{NODE}", ROOT, "hall", principal="user:test"))
        await until(lambda: len(linked) == 2)
        await wait_for_delivery(controller, (await issue_command(controller, NODE)).name, SUCCEEDED, NODE)
    assert leaves[0] != leaves[-1] == to_der(held.current.leaf)
