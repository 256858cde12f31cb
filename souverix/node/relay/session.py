"""A relay's session with its controller: assigns node indices, queues outgoing frames and routes incoming frames.

This module does no I/O. It must never modify the frames between nodes and the controller. The only exception is
heartbeats without a nonce, which are sent and acknowledged in batches.
"""

import asyncio
import heapq
import math
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator
from itertools import takewhile
from typing import NamedTuple

from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.node.clock import to_seconds
from souverix.node.link.link import MAX_HEARTBEAT_FRACTION
from souverix.transport.fair_queue import FairQueue
from souverix.transport.flow import Flow, new_reassembler
from souverix.transport.fragments import FragmentError
from souverix.transport.path import PathEstimate

Request = relay_pb2.RelayLinkServiceConnectRequest
Response = relay_pb2.RelayLinkServiceConnectResponse

MAX_BATCH_FRAMES = 1000
"""Protocol limit on the number of frames per message."""


MAX_MESSAGE_BYTES = 4 * 1024 * 1024
"""Maximum message size in either direction. It must fit a 1 MiB batch plus a final frame of the same size."""

MAX_HEARTBEAT_DELAY_S = 1.0
"""Maximum time for which heartbeats are batched. The normal delay is a quarter of the round-trip time.

Without batching, the per-message headers alone would saturate a slow link.
"""

HEARTBEAT_BURST = 4
"""Number of heartbeat batches that may be sent without delay, so that batching adds no latency at a small site."""

LATE_S, KEEPALIVE_S = 0.25, 1.0
"""Once its heartbeat ack is `LATE_S` overdue, an agent gets a keepalive every `KEEPALIVE_S` while data still
arrives.
"""

MAX_SESSION_FRAMES = 4 * MAX_BATCH_FRAMES
"""Maximum number of queued node frames. At the limit, the relay stops reading from its agents."""

MAX_UNANSWERED_BATCHES = 256
"""Maximum number of unacknowledged heartbeat batches, several seconds' worth. At the limit, the oldest is dropped."""

MAX_ROUND_TRIP_US = 2**32 - 1
"""Largest round-trip time that fits in the message field, about 71 minutes."""

MAX_WAITING_FRAMES = 256
"""Maximum number of frames queued for a slow agent. At the limit its stream is closed; they are resent on reconnect."""

UPSTREAM_LOST = nodelink_pb2.LinkGoodbye(
    reason=nodelink_pb2.LINK_END_UNSPECIFIED, message="the relay lost its connection to the controller"
)


class RelaySessionBroken(Exception):
    """The controller violated the protocol, so the relay must close the session."""


class RelaySessionFull(Exception):
    """The session has reached its node limit."""


def unwrap_frame(frame: nodelink_pb2.ConnectResponse) -> nodelink_pb2.ConnectResponse:
    """Returns the content of a controller frame without authenticating it. Only the node has the key to do so."""
    if frame.HasField("authenticated"):
        return nodelink_pb2.ConnectResponse.FromString(frame.authenticated.frame)
    return frame


class AgentStream:
    """The queue of frames to send to one agent."""

    def __init__(self) -> None:
        self._queued_frames: deque[nodelink_pb2.ConnectResponse] = deque()
        #: Whether the controller's side of the stream is closed.
        self.is_closed = False
        #: Whether the controller has answered the agent's hello.
        self.is_answered = False
        self._has_goodbye = False
        self._changed = asyncio.Event()

    def deliver(self, response: nodelink_pb2.ConnectResponse) -> None:
        """Queues a frame from the controller for the agent."""
        if self.is_closed:
            return
        self._has_goodbye |= response.HasField("goodbye")
        self._put(response)

    def deliver_heartbeat_ack(self, ping_ms: int) -> None:
        """Queues an acknowledgement for the heartbeat with this ping value."""
        ack = nodelink_pb2.HeartbeatAck(ping_ms=ping_ms)
        self._put(nodelink_pb2.ConnectResponse(heartbeat_ack=ack))

    def close(self) -> None:
        """Closes the stream. Unless the controller sent a goodbye, tells the agent that the upstream link was lost."""
        if not self.is_closed and not self._has_goodbye:
            self._put(nodelink_pb2.ConnectResponse(goodbye=UPSTREAM_LOST))
        self.is_closed = True
        self._changed.set()

    async def frames(self) -> AsyncGenerator[nodelink_pb2.ConnectResponse]:
        """Yields the frames for the agent until the stream ends."""
        while True:
            while self._queued_frames:
                yield self._queued_frames.popleft()
            if self.is_closed:
                return
            self._changed.clear()
            await self._changed.wait()

    def _put(self, response: nodelink_pb2.ConnectResponse) -> None:
        if len(self._queued_frames) >= MAX_WAITING_FRAMES:
            self.is_closed = True
            self._queued_frames.clear()
        elif not self.is_closed:
            self._queued_frames.append(response)
        self._changed.set()


def new_flow(previous_flow: Flow[Request, Response] | None = None) -> Flow[Request, Response]:
    """Creates flow control for an upstream stream, reusing the previous stream's path estimate and fragments."""
    if previous_flow is None:
        return Flow(Request, PathEstimate(), new_reassembler(MAX_MESSAGE_BYTES))
    return Flow(Request, previous_flow.path, previous_flow.reassembler)


class _PendingHeartbeats(NamedTuple):
    """An unacknowledged heartbeat batch: its send time and each node's ping value."""

    sent_s: float
    pings: list[tuple[AgentStream, int]]


class RelaySession:
    """An established relay session. Times are monotonic seconds. `wake` is called when there is data to send."""

    def __init__(
        self,
        welcome: relay_pb2.RelayWelcome,
        now_s: float,
        wake: Callable[[], None] = lambda: None,
        flow: Flow[Request, Response] | None = None,
    ) -> None:
        self._wake = wake
        self._flow = flow or new_flow()
        self._flow.start(welcome.resumption.held)
        self.max_nodes = welcome.max_nodes
        self.silence_limit_s = to_seconds(welcome.silence_limit)
        self.heartbeat_s = min(to_seconds(welcome.heartbeat_interval), self.silence_limit_s * MAX_HEARTBEAT_FRACTION)
        self.last_receive_s = now_s
        self._streams: dict[int, AgentStream | None] = {}
        self._free_indices: list[int] = []
        self._next_index = 0
        self._frames: FairQueue[relay_pb2.RelayedRequest] = FairQueue()
        self._buffered_reports: deque[relay_pb2.BufferedReports] = deque()
        #: The node indices in the most recently started batch of frames.
        self._last_indices: set[int] = set()
        self._heartbeats: dict[int, nodelink_pb2.AgentHeartbeat] = {}
        self._batch_number = 0
        self._batch_at_s = self._keepalive_at_s = now_s
        self._batching_until_s = now_s
        self._unanswered_heartbeats: dict[int, _PendingHeartbeats] = {}

    def __len__(self) -> int:
        return sum(stream is not None for stream in self._streams.values())

    @property
    def has_capacity(self) -> bool:
        """Whether another frame may be queued."""
        return len(self._frames) < MAX_SESSION_FRAMES

    def is_silent(self, now_s: float) -> bool:
        """Returns whether the idle timeout has expired, in which case the leader may have changed."""
        return now_s - self.last_receive_s > self._flow.silence_limit_s(self.silence_limit_s)

    @property
    def last_progress_s(self) -> float:
        """The arrival time of the last fragment or receipt."""
        return self._flow.last_progress_s

    # Frames from nodes.

    def open(self, stream: AgentStream, hello: nodelink_pb2.ConnectRequest) -> int:
        """Adds a node and returns its index. Raises `RelaySessionFull`."""
        if self._free_indices:
            index = heapq.heappop(self._free_indices)
        elif self._next_index < self.max_nodes:
            index = self._next_index
            self._next_index += 1
        else:
            raise RelaySessionFull(f"the relay has reached its controller's limit of {self.max_nodes} nodes")
        self._streams[index] = stream
        self.send(index, hello)
        return index

    def has_stream(self, index: int, stream: AgentStream) -> bool:
        """Returns whether `index` still belongs to `stream`. An index is reused after both sides have closed it."""
        return self._streams.get(index) is stream

    def send(self, index: int, request: nodelink_pb2.ConnectRequest) -> None:
        """Queues a frame from a node. Only the node's latest heartbeat is kept."""
        if self._streams.get(index) is None:
            return
        if request.HasField("heartbeat") and not request.heartbeat.nonce:
            self._heartbeats[index] = request.heartbeat
        else:
            self._frames.put(relay_pb2.RelayedRequest(node=index, request=request))
        self._wake()

    def close(self, index: int) -> None:
        """Closes a node's stream. Its index is freed when the controller has also closed the stream."""
        if self._streams.get(index) is None:
            return
        self._streams[index] = None
        self._send_closed(index)

    def _send_closed(self, index: int) -> None:
        self._heartbeats.pop(index, None)
        close_notice = relay_pb2.StreamClosed()
        self._frames.put(relay_pb2.RelayedRequest(node=index, closed=close_notice))
        self._wake()

    def send_buffered_reports(self, buffered_reports: relay_pb2.BufferedReports) -> None:
        """Queues a batch of buffered reports for the controller. The caller must limit the number of queued batches."""
        self._buffered_reports.append(buffered_reports)
        self._wake()

    # Messages to the controller.

    def messages(self, now_s: float) -> Iterator[Request]:
        """Yields the messages to send now. Frames are subject to flow control, but heartbeats are not."""
        while (message := self._flow.next_frame(now_s) or self._next_message(now_s)) is not None:
            yield message
        is_due = now_s >= self._batch_at_s + self.heartbeat_s
        if not is_due and now_s < self._batching_until_s:
            return
        ready_indices = [index for index in self._heartbeats if self._can_bypass_queue(index)]
        if ready_indices or is_due:
            yield Request(heartbeats=self._build_heartbeat_batch(ready_indices, now_s))

    def heartbeat_due_s(self, now_s: float) -> float:
        """Returns when the next heartbeat batch is due. A batch is sent even if it is empty."""
        is_batching = self._heartbeats and now_s < self._batching_until_s
        batch_deadline_s = self._batching_until_s if is_batching else math.inf
        return min(batch_deadline_s, self._batch_at_s + self.heartbeat_s)

    def _next_message(self, now_s: float) -> Request | None:
        """Returns the next message to send, alternating between live node frames and buffered report batches."""
        flow = self._flow
        if not flow.has_capacity:
            return None
        if self._buffered_reports and (self._last_indices or not self._frames):
            self._last_indices = set()
            return flow.send(Request(buffered_reports=self._buffered_reports.popleft()), now_s)
        if not self._frames:
            return None
        max_bytes = flow.fragment_bytes
        frames = list(self._frames.take(MAX_BATCH_FRAMES, max_bytes))
        self._last_indices = {frame.node for frame in frames}
        return flow.send(Request(requests={"requests": frames}), now_s)

    def _can_bypass_queue(self, index: int) -> bool:
        """Returns whether a node's heartbeat may bypass the frame queue. It must not arrive before the node's hello."""
        stream = self._streams.get(index)
        if stream is not None and stream.is_answered:
            return True
        return not (index in self._frames or (self._flow.is_sending and index in self._last_indices))

    def _build_heartbeat_batch(self, indices: list[int], now_s: float) -> relay_pb2.HeartbeatBatch:
        self._batch_number += 1
        rtt_s = self._flow.path.round_trip_s or 0.0
        self._batch_at_s = now_s
        pause_s = min(rtt_s / 4, MAX_HEARTBEAT_DELAY_S)
        unused_since_s = max(self._batching_until_s, now_s - HEARTBEAT_BURST * pause_s)
        self._batching_until_s = unused_since_s + pause_s
        heartbeats = [self._heartbeats.pop(index) for index in indices]
        batch = relay_pb2.HeartbeatBatch(number=self._batch_number, nodes=indices, relay_rtt_us=_microseconds(rtt_s))
        rtts_us = [_rtt_us(heartbeat) for heartbeat in heartbeats]
        if any(rtts_us):
            batch.rtts_us.extend(rtts_us)
        backlogs = [heartbeat.backlog_reports for heartbeat in heartbeats]
        if any(backlogs):
            batch.backlogs.extend(backlogs)
        pings = [
            (stream, heartbeat.ping_ms)
            for index, heartbeat in zip(indices, heartbeats, strict=True)
            if (stream := self._streams.get(index)) is not None
        ]
        self._unanswered_heartbeats[self._batch_number] = _PendingHeartbeats(now_s, pings)
        if len(self._unanswered_heartbeats) > MAX_UNANSWERED_BATCHES:
            del self._unanswered_heartbeats[next(iter(self._unanswered_heartbeats))]
        return batch

    # Messages from the controller.

    def receive(self, response: Response, now_s: float) -> relay_pb2.BufferedReportsAck | None:
        """Routes a controller message's frames to their nodes. Returns the message's `BufferedReportsAck`, if it has
        one.

        Raises `RelaySessionBroken`.
        """
        self.last_receive_s = now_s
        try:
            self._flow.receive(response, now_s)
        except FragmentError as error:
            raise RelaySessionBroken(str(error)) from error
        match response.WhichOneof("kind"):
            case "fragment" | "receipt":
                pass
            case "buffered_reports":
                return response.buffered_reports
            case "heartbeats":
                if batch := self._unanswered_heartbeats.pop(response.heartbeats.number, None):
                    self._flow.record_round_trip(now_s - batch.sent_s, now_s)
                    for stream, ping_ms in batch.pings:
                        stream.deliver_heartbeat_ack(ping_ms)
            case "responses":
                for frame in response.responses.responses:
                    self._deliver(frame)
            case kind:
                raise RelaySessionBroken(f"unexpected frame of kind {kind or 'unknown'}")
        if now_s >= self._keepalive_at_s:
            self._send_keepalives(now_s)
        return None

    def _send_keepalives(self, now_s: float) -> None:
        """Sends keepalives to agents whose heartbeat acks are delayed while controller data is still arriving."""
        late_s = now_s - LATE_S - (self._flow.path.min_round_trip_s or 0.0)
        late_batches = takewhile(lambda batch: batch.sent_s < late_s, self._unanswered_heartbeats.values())
        for stream in {stream for batch in late_batches for stream, _ in batch.pings}:
            self._keepalive_at_s = now_s + KEEPALIVE_S
            stream.deliver_heartbeat_ack(0)

    def _deliver(self, frame: relay_pb2.RelayedResponse) -> None:
        index = frame.node
        if index not in self._streams:
            raise RelaySessionBroken(f"received a frame for unknown node index {index}")
        stream = self._streams[index]
        if frame.HasField("closed"):
            if stream is not None:
                stream.close()
                self._send_closed(index)
            del self._streams[index]
            heapq.heappush(self._free_indices, index)
        elif stream is not None:
            stream.is_answered = True
            stream.deliver(frame.response)

    def end(self) -> None:
        """Closes the session and all of its node streams."""
        for stream in list(self._streams.values()):
            if stream is not None:
                stream.close()
        self._streams.clear()
        self._unanswered_heartbeats.clear()


def _rtt_us(heartbeat: nodelink_pb2.AgentHeartbeat) -> int:
    if not heartbeat.HasField("rtt"):
        return 0
    return max(1, _microseconds(to_seconds(heartbeat.rtt)))


def _microseconds(rtt_s: float) -> int:
    return min(MAX_ROUND_TRIP_US, round(rtt_s * 1_000_000))
