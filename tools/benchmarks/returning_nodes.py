"""Simple agents that use the real protocol and store nothing. All times are from the machine's monotonic clock, so
that processes can compare them.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from dataclasses import dataclass, field
from typing import Any

import grpc
import grpc.aio
import uvloop
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc
from souverix.node.clock import span_s
from souverix.node.link.dialling import DialPlan
from souverix.trust.agent_proofs import chain_next, chain_start, end_message, proof_message
from souverix.v1 import observation_pb2

#: Nodes that share one connection. The benchmark is about streams, not about sockets.
NODES_A_CHANNEL = 100

#: Name of the address that nodes use.
_CONTROLLER = "controller"

Request = nodelink_pb2.ConnectRequest


@dataclass
class Storm:
    """Results of all nodes. Times are monotonic seconds."""

    welcomed_s: list[float] = field(default_factory=list)
    live_s: list[float] = field(default_factory=list)
    refusals: int = 0
    broken: int = 0


class SentAway(Exception):
    """The stream ended before the node was live. Has the time to come back, if the controller gave one."""

    def __init__(self, retry_after_s: float | None = None) -> None:
        super().__init__(f"come again after {retry_after_s} s")
        self.retry_after_s = retry_after_s


class ReturningNode:
    """One node. `reports` is the size of its backlog."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.reports = 0
        self._plan = DialPlan([_CONTROLLER], random.Random(node).random)
        self._was_live = False
        self._line_from_s = 0.0
        self._key = Ed25519PrivateKey.generate()
        self._public_key = self._key.public_key().public_bytes_raw()

    def has_line_from(self, at_s: float) -> None:
        """Sets when the node's network is available. A node that was live before has failed to connect meanwhile,
        like a real agent.
        """
        self._line_from_s = at_s
        while self._was_live and (tried_s := self._plan.next().not_before_s) < at_s:
            self._plan.ended(_CONTROLLER, tried_s, steady=False, retry_after_s=None)

    async def come_back(self, stub: Any, storm: Storm, stop: asyncio.Event) -> None:
        """Tries until the node is live, and stays connected until `stop` is set."""
        while True:
            due_s = max(self._line_from_s, self._plan.next().not_before_s)
            await asyncio.sleep(max(0.0, due_s - time.monotonic()))
            call = stub.Connect()
            retry_after_s = None
            try:
                await self.converse(call, storm)
                self._was_live = True
                await stop.wait()
                return
            except SentAway as sent:
                retry_after_s = sent.retry_after_s
            except grpc.aio.AioRpcError:
                storm.broken += 1
            finally:
                call.cancel()
                steady = self._was_live and stop.is_set()
                self._plan.ended(
                    _CONTROLLER, time.monotonic(), steady=steady, retry_after_s=retry_after_s
                )

    async def converse(self, call: Any, storm: Storm) -> None:
        """Handshake, proof and replay, until the node is live. Raises `SentAway`."""
        hello = nodelink_pb2.AgentHello(
            node=self.node,
            source=self.node,
            run="bench",
            public_key=self._public_key,
            backlog_reports=self.reports,
            oldest_report=1 if self.reports else 0,
        )
        # Reads while it writes, like a real agent. After the end of a stream, the asyncio client returns no more
        # answers.
        answer = asyncio.create_task(call.read())
        with contextlib.suppress(grpc.aio.AioRpcError):
            await call.write(Request(hello=hello))
        token, frame = b"", await answer
        while frame is not grpc.aio.EOF:
            match frame.WhichOneof("kind"):
                case "goodbye":
                    storm.refusals += 1
                    raise SentAway(span_s(frame.goodbye.retry_after) or None)
                case "challenge":
                    words = (frame.fence.controller, self.node, self.node, "bench")
                    signed = self._key.sign(proof_message(*words, frame.challenge.nonce))
                    await call.write(Request(proof=nodelink_pb2.AgentProof(signature=signed)))
                case "welcome":
                    storm.welcomed_s.append(time.monotonic())
                    token = frame.welcome.session_token
                    self._plan.spread_over(span_s(frame.welcome.return_spread))
                    if not frame.welcome.locked:
                        break
                case "replay_turn":
                    await call.write(Request(replay_chunk=self._chunk(token)))
                case "lock_released":
                    break
            frame = await call.read()
        else:
            storm.broken += 1
            raise SentAway
        storm.live_s.append(time.monotonic())

    def _chunk(self, token: bytes) -> nodelink_pb2.ReplayChunk:
        head = chain_start(self.node, self.node, 1)
        chunk = nodelink_pb2.ReplayChunk(number=1, first_sequence=1)
        for number in range(1, self.reports + 1):
            seen = observation_pb2.Inventory(hostname=self.node, kernel=f"report {number}")
            raw = nodelink_pb2.Report(sequence=number, inventory=seen).SerializeToString()
            head = chain_next(head, raw)
            chunk.reports.append(raw)
        chunk.chain_hash = head
        chunk.signature = self._key.sign(end_message(token, self.reports, 0, head))
        return chunk


async def storm_of(
    address: str, nodes: list[ReturningNode], spread_s: float, limit_s: float
) -> Storm:
    """Connects all nodes within `spread_s`, and waits until all are live. Raises `TimeoutError`."""
    storm, stop = Storm(), asyncio.Event()
    channels = [
        grpc.aio.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)])
        for _ in range(0, len(nodes), NODES_A_CHANNEL)
    ]
    stubs = [nodelink_pb2_grpc.NodeLinkServiceStub(channel) for channel in channels]
    chance = random.Random(1)

    began_s, tasks = time.monotonic(), []
    for number, node in enumerate(nodes):
        node.has_line_from(began_s + spread_s * chance.random())
        back = node.come_back(stubs[number // NODES_A_CHANNEL], storm, stop)
        tasks.append(asyncio.create_task(back))
    try:
        async with asyncio.timeout(limit_s):
            while len(storm.live_s) < len(nodes):  # noqa: ASYNC110 a count, not an event
                await asyncio.sleep(0.1)
    finally:
        stop.set()
        await asyncio.gather(*tasks, return_exceptions=True)
        for channel in channels:
            await channel.close()
    return storm


@dataclass(frozen=True)
class Absence:
    """How many nodes connect at first, how long they are offline, and how they return."""

    #: Seconds within which all connect at first, without a backlog.
    first_s: float
    #: Seconds offline.
    away_s: float
    #: Reports in each backlog afterwards.
    reports: int
    #: Seconds within which the network is available again for all.
    spread_s: float
    #: Maximum duration of each phase in seconds.
    limit_s: float


def come_and_come_back(address: str, ids: list[str], absence: Absence) -> tuple[float, Storm]:
    """Connects the nodes, disconnects them, and reconnects them. Returns when the return began, and its results.
    Raises `TimeoutError`.
    """
    nodes = [ReturningNode(node_id) for node_id in ids]
    uvloop.run(storm_of(address, nodes, absence.first_s, absence.limit_s))
    time.sleep(absence.away_s)
    for node in nodes:
        node.reports = absence.reports
    began_s = time.monotonic()
    return began_s, uvloop.run(storm_of(address, nodes, absence.spread_s, absence.limit_s))
