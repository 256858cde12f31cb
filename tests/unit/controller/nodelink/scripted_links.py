"""Agents and relays whose messages a test sends frame by frame, with real keys and proofs."""

import asyncio
import uuid
from typing import Any

import grpc

from controller.pki.signing import Ed25519Signer
from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc, relay_pb2, relay_pb2_grpc
from souverix.trust.agent_proofs import (
    build_key_binding_message,
    chain_next,
    chain_start,
    custody_message,
    proof_message,
    replay_end_message,
)
from souverix.trust.certificates import to_der
from souverix.trust.files import Credentials
from souverix.trust.keys import sign_with_tls_key
from souverix.v1 import node_pb2
from tests.support.builders.components import running_app
from tests.unit.controller.agent_controllers import agent_signing_key
from tests.unit.controller.harness import Controller
from tools.lab.waiting import DEADLINE_S


class ScriptedAgent:
    """The agent's side of one stream."""

    def __init__(
        self,
        controller: Controller,
        node: str = "n1",
        source: str = "s1",
        *,
        key: Ed25519Signer | None = None,
        agent_instance_id: str = "",
        shown: Credentials | None = None,
        vouching: Credentials | None = None,
    ) -> None:
        """With TLS, the agent's certificate also confirms its key, unless a separate certificate is given."""
        self.vouching = vouching or shown
        self.node = node
        self.source = source
        self.key = key or agent_signing_key(node)
        self.agent_instance_id = agent_instance_id or uuid.uuid4().hex
        self.token = b""
        stub = nodelink_pb2_grpc.NodeLinkServiceStub(controller.channel_as(shown))
        self.call = stub.Connect()

    async def send(self, **frame: Any) -> None:
        await self.call.write(nodelink_pb2.ConnectRequest(**frame))

    def hello(self, **fields: Any) -> nodelink_pb2.AgentHello:
        fields = {"source": self.source, "agent_instance_id": self.agent_instance_id, **fields}
        fields.setdefault("public_key", self.key.public_key)
        return nodelink_pb2.AgentHello(node=self.node, **fields)

    async def handshake(self, *, answers: bool = True, **fields: Any) -> Any:
        """Sends the handshake, and the proof if challenged. Returns the controller's response.

        With `answers`, acknowledges a welcome with an empty frame, which unlike a heartbeat gets no response.
        """
        await self.send(hello=self.hello(**fields))
        answer = await self.receive()
        if answer is None or not answer.HasField("challenge"):
            return answer
        await self.send(proof=self.proof(answer))
        welcome = await self.receive()
        self.token = welcome.welcome.session_token if welcome is not None else b""
        if self.token and answers:
            await self.send()
        return welcome

    def proof(self, challenge: nodelink_pb2.ConnectResponse) -> nodelink_pb2.AgentProof:
        words = (challenge.fence.controller, self.node, self.source, self.agent_instance_id)
        return sign_challenge(self.key, self.vouching, words, challenge.challenge.nonce)

    async def replay(self, first: int, *reports: nodelink_pb2.Report) -> None:
        """Waits for its turn, and sends the whole backlog in one chunk."""
        await self.receive("replay_turn")
        await self.send(replay_chunk=self.chunk(first, *reports))

    def chunk(self, first: int, *reports: nodelink_pb2.Report) -> nodelink_pb2.ReplayChunk:
        """Returns a replay in one signed chunk. Reports are numbered from `first`."""
        head = chain_start(self.node, self.source, first)
        raws = []
        for sequence, report in enumerate(reports, first):
            report.sequence = sequence
            raws.append(report.SerializeToString())
            head = chain_next(head, raws[-1])
        signed = replay_end_message(self.token, first + len(raws) - 1, 0, head)
        return nodelink_pb2.ReplayChunk(
            number=1, first_sequence=first, reports=raws, chain_hash=head, signature=self.key.sign(signed)
        )

    async def report(self, sequence: int, **body: Any) -> None:
        await self.send(report=nodelink_pb2.Report(sequence=sequence, **body))

    async def report_version(self, sequence: int, version: str) -> None:
        await self.report(sequence, actual_state=node_pb2.ActualState(components=running_app(version)))

    async def receive(self, kind: str = "") -> Any:
        """Returns the next frame, or the next one of `kind`."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                frame = await self.call.read()
                if frame is grpc.aio.EOF:
                    return None
                if not kind or frame.WhichOneof("kind") == kind:
                    return frame

    async def is_silent_for(self, seconds: float) -> bool:
        """Returns whether only heartbeat responses arrive for `seconds`. Closes the stream."""
        try:
            async with asyncio.timeout(seconds):
                frame = await self.call.read()
        except TimeoutError:
            return True
        return frame is grpc.aio.EOF

    def disconnect(self) -> None:
        self.call.cancel()


def sign_challenge(
    key: Ed25519Signer, vouching: Credentials | None, words: tuple[str, str, str, str], nonce: bytes
) -> nodelink_pb2.AgentProof:
    """Returns the proof for a challenge. `message` holds the controller, node, source and agent instance."""
    proof = nodelink_pb2.AgentProof(signature=key.sign(proof_message(*words, nonce)))
    if vouching is not None:
        proof.voucher.certificate = to_der(vouching.leaf)
        message = build_key_binding_message(*words, key.public_key, nonce)
        proof.voucher.signature = sign_with_tls_key(vouching.key, message)
    return proof


def sign_report_batch(
    node: str, source: str, *reports: nodelink_pb2.Report, key: Ed25519Signer | None = None, first: int | None = None
) -> nodelink_pb2.ReplayChunk:
    """Returns signed reports, as an agent gives them to a relay that stores them."""
    first = reports[0].sequence if first is None else first
    head = chain_start(node, source, first)
    raws = [report.SerializeToString(deterministic=True) for report in reports]
    for raw in raws:
        head = chain_next(head, raw)
    signed = custody_message(first + len(raws) - 1, head)
    return nodelink_pb2.ReplayChunk(
        number=1,
        first_sequence=first,
        reports=raws,
        chain_hash=head,
        signature=(key or agent_signing_key(node)).sign(signed),
    )


class ScriptedRelay:
    """The relay's side of its stream."""

    def __init__(
        self, controller: Controller, relay: str = "relay-1", source: str = "rs1", shown: Credentials | None = None
    ) -> None:
        self.relay = relay
        self.source = source
        stub = relay_pb2_grpc.RelayLinkServiceStub(controller.channel_as(shown))
        self.call = stub.Connect()
        self.waiting: list[relay_pb2.RelayedResponse] = []

    async def send(self, **frame: Any) -> None:
        await self.call.write(relay_pb2.RelayLinkServiceConnectRequest(**frame))

    async def handshake(self) -> Any:
        """Sends the handshake, and returns the answer."""
        await self.send(hello=relay_pb2.RelayHello(relay=self.relay, source=self.source))
        return await self.receive()

    async def request(self, index: int, **frame: Any) -> None:
        """Sends a message of one node."""
        await self.requests((index, nodelink_pb2.ConnectRequest(**frame)))

    async def requests(self, *frames: tuple[int, nodelink_pb2.ConnectRequest]) -> None:
        """Sends messages of several nodes in one batch."""
        batch = relay_pb2.RequestBatch()
        for index, request in frames:
            batch.requests.add(node=index, request=request)
        await self.send(requests=batch)

    async def connect_node(
        self,
        index: int,
        node: str,
        source: str = "",
        *,
        certificate: bytes = b"",
        key: Ed25519Signer | None = None,
        vouching: Credentials | None = None,
        **fields: Any,
    ) -> Any:
        """Connects a node, with its proof if challenged. Returns the response."""
        key = key or agent_signing_key(node)
        fields = {"agent_instance_id": uuid.uuid4().hex, "source": source or f"s-{node}", **fields}
        hello = nodelink_pb2.AgentHello(node=node, public_key=key.public_key, **fields)
        await self.request(index, hello=hello)
        answer = (await self.receive_for_node(index)).response
        if not answer.HasField("challenge"):
            return answer
        words = (answer.fence.controller, node, hello.source, hello.agent_instance_id)
        proof = sign_challenge(key, vouching, words, answer.challenge.nonce)
        await self.request(index, proof=proof)
        answer = (await self.receive_for_node(index)).response
        if answer.HasField("welcome"):
            await self.requests((index, nodelink_pb2.ConnectRequest()))
        return answer

    async def close(self, index: int) -> None:
        """Reports that a node has disconnected."""
        batch = relay_pb2.RequestBatch()
        batch.requests.add(node=index, closed=relay_pb2.StreamClosed())
        await self.send(requests=batch)

    async def receive(self) -> Any:
        """Returns the next message, or None at the end of the stream."""
        async with asyncio.timeout(DEADLINE_S):
            message = await self.call.read()
            return None if message is grpc.aio.EOF else message

    async def receive_for_node(self, index: int) -> relay_pb2.RelayedResponse:
        """Returns the next frame for one node. Frames for others are kept."""
        while True:
            for frame in self.waiting:
                if frame.node == index:
                    self.waiting.remove(frame)
                    return frame
            message = await self.receive()
            assert message is not None, "the stream ended"
            assert message.WhichOneof("kind") != "goodbye", message
            self.waiting += message.responses.responses

    async def receive_kind(self, kind: str) -> Any:
        """Returns the next message of a kind. Frames for nodes are kept."""
        while True:
            message = await self.receive()
            assert message is not None, "the stream ended"
            self.waiting += message.responses.responses
            if message.WhichOneof("kind") == kind:
                return getattr(message, kind)

    def disconnect(self) -> None:
        self.call.cancel()


def build_report(sequence: int, version: str) -> nodelink_pb2.Report:
    state = node_pb2.ActualState(components=running_app(version))
    return nodelink_pb2.Report(sequence=sequence, actual_state=state)
