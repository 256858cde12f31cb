"""Benchmark: heartbeats per second through relays: 20,000 nodes behind four relays, in batches.

The relays are in this process and send prepared messages. The baseline is the same messages to an empty handler.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Any

import grpc
import uvloop

from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.node.relay.session import AgentStream, RelaySession
from tools.benchmarks.bare_streams import COUNT, TELL_EVERY
from tools.benchmarks.client import node_ids
from tools.benchmarks.fleet_links import Running, cost, running
from tools.benchmarks.handshake import answer, handshake
from tools.benchmarks.report import RUNS, report, rounded, say

RELAYS = 4
NODES_A_RELAY = 5_000

#: Heartbeats in one batch: what one of four relays collects in 20 ms if 100,000 nodes send one every second.
BATCH = 500

#: Batches of each relay in one run: 3,200,000 heartbeats in total, which takes a few seconds.
BATCHES_A_RELAY = 100 * TELL_EVERY

#: Unacknowledged batches of each relay.
WINDOW = TELL_EVERY

#: Nodes of each relay that connect at the same time. Another benchmark measures many more.
HANDSHAKES_AT_ONCE = 200

CONNECT = "/souverix.agent.v1.RelayLinkService/Connect"

Request = relay_pb2.RelayLinkServiceConnectRequest
Response = relay_pb2.RelayLinkServiceConnectResponse
Stream = grpc.aio.StreamStreamCall[bytes, bytes]


def run() -> dict[str, Any]:
    """Returns acknowledged heartbeats per second. The report also has the controller's CPU time, and its memory for
    each node.
    """
    ids = node_ids(RELAYS * NODES_A_RELAY)
    with running("heartbeats", ids) as fleet:
        return uvloop.run(_measure(fleet, ids))


async def _measure(fleet: Running, ids: Sequence[str]) -> dict[str, Any]:
    rates, bare, per_core = [], [], []
    before = cost(fleet.controller_pid)
    began_s = time.perf_counter()
    async with (
        grpc.aio.insecure_channel(fleet.controller) as channel,
        grpc.aio.insecure_channel(fleet.bare) as bare_channel,
    ):
        shares = [ids[n * NODES_A_RELAY : (n + 1) * NODES_A_RELAY] for n in range(RELAYS)]
        streams = await asyncio.gather(
            *(_carry(channel, f"bench-relay-{n}", share) for n, share in enumerate(shares))
        )
        grown = cost(fleet.controller_pid).resident_bytes - before.resident_bytes
        say(f"heartbeats: {len(ids)} nodes greeted in {time.perf_counter() - began_s:.1f} s")
        counted: list[Stream] = [bare_channel.stream_stream(COUNT)() for _ in range(RELAYS)]
        messages = _batches()
        heartbeats = RELAYS * BATCHES_A_RELAY * BATCH
        for _ in range(RUNS):
            began = cost(fleet.controller_pid)
            took_s = await _send_all(streams, messages, 1)
            used_s = cost(fleet.controller_pid).cpu_s - began.cpu_s
            rates.append(heartbeats / took_s)
            per_core.append(heartbeats / used_s)
            bare.append(heartbeats / await _send_all(counted, messages, TELL_EVERY))
            say(
                f"heartbeats: {rates[-1]:,.0f}/s, a core {per_core[-1]:,.0f}/s, bare {bare[-1]:,.0f}/s"
            )
        for stream in (*streams, *counted):
            stream.cancel()
    return report(
        "heartbeats",
        "heartbeats/s",
        rates,
        {"the same messages to an empty gRPC handler": bare},
        per_core_s=rounded(sorted(per_core)[len(per_core) // 2]),
        nodes=len(ids),
        relays=RELAYS,
        batch=BATCH,
        message_bytes=max(map(len, messages)),
        bytes_a_node=rounded(grown / len(ids)),
    )


def _batches() -> list[bytes]:
    """Returns a batch with a heartbeat of each node: round-trip times of about 20 ms, and a backlog at one node in
    50.
    """
    batches = []
    for at in range(0, NODES_A_RELAY, BATCH):
        nodes = range(at, at + BATCH)
        batch = relay_pb2.HeartbeatBatch(
            number=1,
            nodes=nodes,
            rtts_us=[20_000 + 7 * node % 5_000 for node in nodes],
            backlogs=[int(node % 50 == 0) for node in nodes],
        )
        batches.append(Request(heartbeats=batch).SerializeToString())
    return batches


class _Greeted(AgentStream):
    """One node behind a relay. Reports when it is accepted."""

    def __init__(self, session: RelaySession, node: str) -> None:
        super().__init__()
        self.welcomed = False
        self._session = session
        self._node = node
        self._index = session.open(self, handshake(node))

    def hear(self, response: nodelink_pb2.ConnectResponse) -> None:
        said = answer(self._node, response)
        if said is not None:
            self._session.send(self._index, said)
        self.welcomed |= response.HasField("welcome")


async def _carry(channel: grpc.aio.Channel, relay: str, nodes: Sequence[str]) -> Stream:
    """Opens the stream of a relay, and waits until all its nodes are accepted."""
    stream: Stream = channel.stream_stream(CONNECT)()
    hello = relay_pb2.RelayHello(relay=relay, source=f"source-{relay}")
    await stream.write(Request(hello=hello).SerializeToString())
    session = RelaySession(Response.FromString(await _next(stream)).welcome, 0.0)
    for at in range(0, len(nodes), HANDSHAKES_AT_ONCE):
        passages = [_Greeted(session, node) for node in nodes[at : at + HANDSHAKES_AT_ONCE]]
        while not all(passage.welcomed for passage in passages):
            for message in session.messages(0.0):
                await stream.write(message.SerializeToString())
            session.receive(Response.FromString(await _next(stream)), 0.0)
    return stream


async def _send_all(streams: Sequence[Stream], messages: Sequence[bytes], told_every: int) -> float:
    """Sends the messages of a run over all streams. Returns the time until the last acknowledgement."""
    began_s = time.perf_counter()
    await asyncio.gather(*(_send(stream, messages, told_every) for stream in streams))
    return time.perf_counter() - began_s


async def _send(stream: Stream, messages: Sequence[bytes], told_every: int) -> None:
    """Sends messages with a limited number of unacknowledged ones. Each answer acknowledges `told_every` messages."""
    sent = taken = 0
    while taken < BATCHES_A_RELAY:
        while sent < BATCHES_A_RELAY and sent - taken < WINDOW:
            await stream.write(messages[sent % len(messages)])
            sent += 1
        answer = await _next(stream)
        if told_every == 1 and Response.FromString(answer).WhichOneof("kind") != "heartbeats":
            raise RuntimeError("the controller said something else than that it took a batch")
        taken += told_every


async def _next(stream: Stream) -> bytes:
    answer = await stream.read()
    if not isinstance(answer, bytes):
        raise TypeError("the stream ended")
    return answer
