"""One session of a relay with its controller: node indices, waiting frames, and the routing of incoming frames.

The module is sans-IO: messages and times come in, messages come out. It must never change what nodes and controller
send each other. The only exception are heartbeats without a nonce, which are sent and acknowledged in batches.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator

from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.node.clock import span_s
from souverix.node.link.link import MAX_HEARTBEAT_SHARE

Request = relay_pb2.RelayLinkServiceConnectRequest
Response = relay_pb2.RelayLinkServiceConnectResponse

MAX_BATCH_FRAMES = 1000
"""Most frames in one message, by the protocol."""

MAX_BATCH_BYTES = 1024 * 1024
"""Most bytes of frames in one message. The last frame may exceed it."""

MAX_BATCH_HEARTBEATS = 20_000
"""Most heartbeats in one message: about 200 kB."""

MAX_SESSION_FRAMES = 4 * MAX_BATCH_FRAMES
"""Most frames of nodes that wait to be sent. Beyond it the relay reads nothing from its agents until there is room."""

MAX_UNANSWERED_BATCHES = 256
"""Most batches of heartbeats without an answer, several seconds of them. Beyond it the oldest is forgotten."""

MAX_ROUND_TRIP_US = 2**32 - 1
"""Longest round trip that the message can hold: 71 minutes."""

MAX_WAITING_FRAMES = 256
"""Most frames that wait for a slow agent. Beyond it the relay closes the stream; the next sends all again."""

UPSTREAM_LOST = nodelink_pb2.LinkGoodbye(
    reason=nodelink_pb2.LINK_END_UNSPECIFIED,
    message="the relay lost its controller; dial again, or another address",
)


class RelaySessionBroken(Exception):
    """The controller breaks the protocol; the relay must leave the session."""


class RelaySessionFull(Exception):
    """No further node can be carried."""


def unsealed(frame: nodelink_pb2.ConnectResponse) -> nodelink_pb2.ConnectResponse:
    """The content of a controller's frame, for those who carry it. Only the node can check the seal."""
    if frame.HasField("sealed"):
        return nodelink_pb2.ConnectResponse.FromString(frame.sealed.frame)
    return frame


class AgentStream:
    """One agent's stream: the frames that wait for it."""

    def __init__(self) -> None:
        self._waiting: deque[nodelink_pb2.ConnectResponse] = deque()
        #: Whether the controller sends nothing more.
        self.is_over = False
        self._has_goodbye = False
        self._changed = asyncio.Event()

    def deliver(self, response: nodelink_pb2.ConnectResponse) -> None:
        """Queue a frame from the controller to the node."""
        if self.is_over:
            return
        self._has_goodbye |= response.HasField("goodbye")
        self._put(response)

    def deliver_heartbeat_ack(self, ping_ms: int) -> None:
        """Queue the acknowledgement of the heartbeat that carried this ping."""
        answer = nodelink_pb2.HeartbeatAck(ping_ms=ping_ms)
        self._put(nodelink_pb2.ConnectResponse(heartbeat_ack=answer))

    def ended(self) -> None:
        """End the stream. If the controller said no goodbye, the agent is told that the relay lost its controller."""
        if not self.is_over and not self._has_goodbye:
            self._put(nodelink_pb2.ConnectResponse(goodbye=UPSTREAM_LOST))
        self.is_over = True
        self._changed.set()

    async def frames(self) -> AsyncGenerator[nodelink_pb2.ConnectResponse, None]:
        """Yields the frames for the agent until the stream ends."""
        while True:
            while self._waiting:
                yield self._waiting.popleft()
            if self.is_over:
                return
            self._changed.clear()
            await self._changed.wait()

    def _put(self, response: nodelink_pb2.ConnectResponse) -> None:
        if len(self._waiting) >= MAX_WAITING_FRAMES:
            self.is_over = True
            self._waiting.clear()
        elif not self.is_over:
            self._waiting.append(response)
        self._changed.set()


class RelaySession:
    """A session, in monotonic seconds, from its welcome on. `wake` is called when something waits to be sent."""

    def __init__(
        self, welcome: relay_pb2.RelayWelcome, now_s: float, wake: Callable[[], None] = lambda: None
    ) -> None:
        self._wake = wake
        self.max_nodes = welcome.max_nodes
        self.silence_limit_s = span_s(welcome.silence_limit)
        self.heartbeat_s = min(
            span_s(welcome.heartbeat_interval), self.silence_limit_s * MAX_HEARTBEAT_SHARE
        )
        self.heard_s = now_s
        self._streams: dict[int, AgentStream | None] = {}
        self._free: list[int] = []
        self._next_index = 0
        self._frames: deque[relay_pb2.RelayedRequest] = deque()
        self._heartbeats: dict[int, nodelink_pb2.AgentHeartbeat] = {}
        self._batch = 0
        self._batch_at_s = now_s
        self._unanswered: dict[int, list[tuple[AgentStream, int]]] = {}

    def __len__(self) -> int:
        return sum(stream is not None for stream in self._streams.values())

    @property
    def has_room(self) -> bool:
        """Whether another frame may be queued."""
        return len(self._frames) < MAX_SESSION_FRAMES

    def is_silent(self, now_s: float) -> bool:
        """Whether nothing was heard for too long. Then another replica may be master."""
        return now_s - self.heard_s > self.silence_limit_s

    # Frames from nodes.

    def open(self, stream: AgentStream, hello: nodelink_pb2.ConnectRequest) -> int:
        """Adds a node and returns its index. Raises `RelaySessionFull`."""
        if self._free:
            index = heapq.heappop(self._free)
        elif self._next_index < self.max_nodes:
            index = self._next_index
            self._next_index += 1
        else:
            raise RelaySessionFull(
                f"the relay carries {self.max_nodes} nodes, as many as its controller allows"
            )
        self._streams[index] = stream
        self.send(index, hello)
        return index

    def send(self, index: int, request: nodelink_pb2.ConnectRequest) -> None:
        """Queues a frame of a node. Of a node's heartbeats, only the newest is kept."""
        if self._streams.get(index) is None:
            return
        if request.HasField("heartbeat") and not request.heartbeat.nonce:
            self._heartbeats[index] = request.heartbeat
        else:
            self._frames.append(relay_pb2.RelayedRequest(node=index, request=request))
        self._wake()

    def close(self, index: int) -> None:
        """Closes a node's stream. Its index is free again once the controller has closed it, too."""
        if self._streams.get(index) is None:
            return
        self._streams[index] = None
        self._send_closed(index)

    def _send_closed(self, index: int) -> None:
        self._heartbeats.pop(index, None)
        closed = relay_pb2.StreamClosed()
        self._frames.append(relay_pb2.RelayedRequest(node=index, closed=closed))
        self._wake()

    # Messages to the controller.

    def messages(self, now_s: float) -> Iterator[Request]:
        """Yields all that waits, as messages. Frames come first, so that a node's hello precedes its heartbeats."""
        while self._frames:
            batch = relay_pb2.RequestBatch()
            size = 0
            while self._frames and len(batch.requests) < MAX_BATCH_FRAMES:
                frame = self._frames.popleft()
                batch.requests.append(frame)
                size += frame.ByteSize()
                if size >= MAX_BATCH_BYTES:
                    break
            yield Request(requests=batch)
        while self._heartbeats or now_s - self._batch_at_s >= self.heartbeat_s:
            self._batch_at_s = now_s
            yield Request(heartbeats=self._heartbeat_batch())

    def heartbeat_due_s(self) -> float:
        """When a heartbeat batch is due even if no node has sent a heartbeat."""
        return self._batch_at_s + self.heartbeat_s

    def _heartbeat_batch(self) -> relay_pb2.HeartbeatBatch:
        self._batch += 1
        indices = list(self._heartbeats)[:MAX_BATCH_HEARTBEATS]
        heartbeats = [self._heartbeats.pop(index) for index in indices]
        batch = relay_pb2.HeartbeatBatch(number=self._batch, nodes=indices)
        rtts_us = [_rtt_us(heartbeat) for heartbeat in heartbeats]
        if any(rtts_us):
            batch.rtts_us.extend(rtts_us)
        backlogs = [heartbeat.backlog_reports for heartbeat in heartbeats]
        if any(backlogs):
            batch.backlogs.extend(backlogs)
        self._unanswered[self._batch] = [
            (stream, heartbeat.ping_ms)
            for index, heartbeat in zip(indices, heartbeats, strict=True)
            if (stream := self._streams.get(index)) is not None
        ]
        if len(self._unanswered) > MAX_UNANSWERED_BATCHES:
            del self._unanswered[next(iter(self._unanswered))]
        return batch

    # Messages from the controller.

    def receive(self, response: Response, now_s: float) -> None:
        """Hands frames of the controller to their nodes. Raises `RelaySessionBroken`."""
        self.heard_s = now_s
        match response.WhichOneof("kind"):
            case "heartbeats":
                for stream, ping_ms in self._unanswered.pop(response.heartbeats.number, ()):
                    stream.deliver_heartbeat_ack(ping_ms)
            case "responses":
                for frame in response.responses.responses:
                    self._deliver(frame)
            case kind:
                raise RelaySessionBroken(f"a frame of kind {kind or 'unknown'} out of place")

    def _deliver(self, frame: relay_pb2.RelayedResponse) -> None:
        index = frame.node
        if index not in self._streams:
            raise RelaySessionBroken(f"a frame came under index {index}, which no node has")
        stream = self._streams[index]
        if frame.HasField("closed"):
            if stream is not None:
                stream.ended()
                self._send_closed(index)
            del self._streams[index]
            heapq.heappush(self._free, index)
        elif stream is not None:
            stream.deliver(frame.response)

    def end(self) -> None:
        """Ends the session and the streams of all its nodes."""
        for stream in list(self._streams.values()):
            if stream is not None:
                stream.ended()
        self._streams.clear()
        self._unanswered.clear()


def _rtt_us(heartbeat: nodelink_pb2.AgentHeartbeat) -> int:
    if not heartbeat.HasField("rtt"):
        return 0
    return max(1, min(MAX_ROUND_TRIP_US, round(span_s(heartbeat.rtt) * 1_000_000)))
