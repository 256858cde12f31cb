"""One relay's stream, which carries the frames of many nodes. Each node has an index within the stream.

The nodes' frames are handled by `AgentSession`, as those of directly connected nodes.
"""

from __future__ import annotations

import asyncio
import enum
import time
from collections import deque
from collections.abc import AsyncGenerator
from functools import partial

from controller.nodelink.link import GOODBYE_GRACE_S, MAX_FRAME_BYTES, NOT_LEADER_MESSAGE, goodbye
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.relay.heartbeats import RelayHeartbeats
from controller.nodelink.reports import ProtocolBroken
from controller.nodelink.session.agent_session import AgentSession
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.tasks import spawn
from souverix.transport.fair_queue import FairQueue
from souverix.transport.flow import Flow, new_reassembler
from souverix.transport.path import MAX_SILENCE_S, PathEstimate

Request = relay_pb2.RelayLinkServiceConnectRequest
Response = relay_pb2.RelayLinkServiceConnectResponse

#: Largest number of frames in one message to or from a relay.
MAX_BATCH_FRAMES = 1000


#: Largest message that a relay may send in fragments: the largest frame of an agent, in a batch or a deposit.
MAX_MESSAGE_BYTES = 2 * MAX_FRAME_BYTES

#: About the size of a signed challenge with its certificates.
CHALLENGE_BYTES = 3 * 1024

#: Time by which a relay's heartbeats may be late before they count as held up, and its nodes are excused.
HEARTBEATS_LATE_S = 1.0

#: Frames that may wait for a slow relay. Above this, frames wait in the links of the nodes, which have their own
#: limits.
MAX_OUTBOX_FRAMES = 4 * MAX_BATCH_FRAMES

#: Answers to the relay itself that may wait: fifty seconds of heartbeats of the largest relay, and its deposits.
#: A relay that receives nothing for its silence limit disconnects long before. A relay that stays connected but does
#: not read is disconnected. Nothing is lost, because the relay offers its stored reports again.
MAX_ANSWERS = 1024

#: Retry delay for a relay that read too slowly.
SLOW_RETRY_S = 5.0


#: Nodes that one relay may carry: a site, or the footprint of a satellite.
#: 20,000 nodes with a heartbeat every 5 s make 20 messages per second. All these nodes are affected at once if the
#: stream is lost.
MAX_NODES_PER_RELAY = 20_000

#: Frames of one node that may wait to be read. An agent may have this many in transit: 64 reports and the chunks they
#: name. Above this, the relay's stream is not read until there is room.
MAX_WAITING_FRAMES = 128


class _IndexState(enum.Enum):
    """The use of an index. An index is free again when both sides have sent `closed`."""

    OPEN = enum.auto()
    #: The relay has sent `closed`. The node's stream ends here.
    CLOSED_REMOTE = enum.auto()
    #: This side has sent `closed`. Frames that the relay sent before it received this are dropped.
    CLOSED_LOCAL = enum.auto()


class _NodeStream:
    """One node's stream within the relay's: the requests that wait to be read, and the use of its index."""

    def __init__(self) -> None:
        self.state = _IndexState.OPEN
        self.task: asyncio.Task[None] | None = None
        self._waiting: deque[nodelink_pb2.ConnectRequest] = deque()
        self._over = False
        self._changed = asyncio.Event()
        self._room = asyncio.Event()

    def __aiter__(self) -> _NodeStream:
        return self

    async def __anext__(self) -> nodelink_pb2.ConnectRequest:
        while not self._waiting:
            if self._over:
                raise StopAsyncIteration
            self._changed.clear()
            await self._changed.wait()
        self._room.set()
        return self._waiting.popleft()

    async def offer(self, request: nodelink_pb2.ConnectRequest) -> None:
        """Queues a frame of the node. Waits while too many frames are unread."""
        while len(self._waiting) >= MAX_WAITING_FRAMES and not self._over:
            self._room.clear()
            await self._room.wait()
        self._waiting.append(request)
        self._changed.set()

    def close(self) -> None:
        """Ends the input. Frames that wait can still be read."""
        self._over = True
        self._changed.set()
        self._room.set()


class RelayStream:
    """The stream of one relay. `peer` is its address."""

    def __init__(
        self, link_manager: LinkManager, hello: relay_pb2.RelayHello, peer: str, now_s: float
    ) -> None:
        self.relay = hello.relay
        self.source = hello.source
        self.heard_s = now_s
        self.flow: Flow[Response, Request] = Flow(
            Response, PathEstimate(), new_reassembler(MAX_MESSAGE_BYTES)
        )
        self.deposits = 0
        self.peer = peer
        self._link_manager = link_manager
        self._heartbeats = RelayHeartbeats(link_manager.replica.connectivity)
        self._streams: dict[int, _NodeStream] = {}
        self._heartbeat_s = link_manager.links.timing.min_interval_s
        self._late_at_s = now_s + self._heartbeat_s + HEARTBEATS_LATE_S
        self._has_answered = False
        self._outbox: FairQueue[relay_pb2.RelayedResponse] = FairQueue()
        #: Signed challenges that wait for room on the line, by index.
        self._challenges: dict[int, relay_pb2.RelayedResponse] = {}
        self._answers: deque[Response] = deque()
        self._goodbye: nodelink_pb2.LinkGoodbye | None = None
        self._over = False
        self._task: asyncio.Task[object] | None = None
        self._cancel_timer: asyncio.TimerHandle | None = None
        self._to_send = asyncio.Event()
        self._room = asyncio.Event()

    def __len__(self) -> int:
        return len(self._streams)

    @property
    def is_over(self) -> bool:
        """Returns whether the stream has ended."""
        return self._over

    @property
    def cause(self) -> str:
        """Why this side ended the stream, or "" if it did not."""
        return "" if self._goodbye is None else self._goodbye.message

    def allowed_silence_s(self, floor_s: float) -> float:
        """Returns the time without a message after which the stream is dead. `floor_s` is that on a fast path."""
        if not self._has_answered:
            return max(floor_s, MAX_SILENCE_S)
        return self.flow.silence_limit_s(floor_s)

    # Incoming frames.

    def receive(self, request: Request, now_s: float) -> Request | None:
        """Returns a message with all its content, or None if there is none yet. Raises `FragmentError`."""
        self.heard_s, self._has_answered = now_s, True
        if now_s > self._late_at_s:
            # Bytes arrive, but the heartbeats wait behind more of them: the line has become slower.
            self._late_at_s = now_s + HEARTBEATS_LATE_S
            self._heartbeats.excuse(now_s)
        whole = self.flow.receive(request, now_s)
        if whole is None or request.position:
            self._to_send.set()
        return whole

    def take_heartbeats(self, batch: relay_pb2.HeartbeatBatch, now_s: float) -> None:
        """Applies a batch of heartbeats and acknowledges it. Raises `ProtocolBroken`."""
        self._heartbeats.take(batch, now_s)
        self._late_at_s = now_s + self._heartbeat_s + HEARTBEATS_LATE_S
        if batch.relay_rtt_us:
            self.flow.note_round_trip(batch.relay_rtt_us / 1e6, now_s)
        self.answer(Response(heartbeats=relay_pb2.HeartbeatBatchAck(number=batch.number)))

    async def take_requests(self, batch: relay_pb2.RequestBatch) -> None:
        """Passes the nodes' frames to their streams, in order. Raises `ProtocolBroken`."""
        if len(batch.requests) > MAX_BATCH_FRAMES:
            raise ProtocolBroken(
                f"{len(batch.requests)} frames came in one batch; at most {MAX_BATCH_FRAMES} are allowed"
            )
        for frame in batch.requests:
            match frame.WhichOneof("kind"):
                case "request":
                    await self._take_request(frame.node, frame.request)
                case "closed":
                    self._closed_by_relay(frame.node)
                case _:
                    raise ProtocolBroken(f"a frame under index {frame.node} says nothing")

    async def _take_request(self, index: int, request: nodelink_pb2.ConnectRequest) -> None:
        stream = self._streams.get(index)
        if stream is None:
            if not request.HasField("hello"):
                raise ProtocolBroken(f"a frame came under index {index}, which no node has")
            stream = self._begin(index)
        elif stream.state is _IndexState.CLOSED_REMOTE:
            raise ProtocolBroken(f"a frame came under index {index} after it was closed")
        elif stream.state is _IndexState.CLOSED_LOCAL:
            return
        await stream.offer(request)

    def _begin(self, index: int) -> _NodeStream:
        if index >= MAX_NODES_PER_RELAY:
            raise ProtocolBroken(
                f"index {index} is too high; a relay carries at most {MAX_NODES_PER_RELAY} nodes"
            )
        stream = self._streams[index] = _NodeStream()
        self._heartbeats.greeted(index)
        stream.task = spawn(self._serve(index, stream), on_failure=None)
        return stream

    def _closed_by_relay(self, index: int) -> None:
        stream = self._streams.get(index)
        if stream is None or stream.state is _IndexState.CLOSED_REMOTE:
            raise ProtocolBroken(f"index {index} was closed, which no node has")
        if stream.state is _IndexState.CLOSED_LOCAL:
            self._free(index)
        else:
            stream.state = _IndexState.CLOSED_REMOTE
            stream.close()
            self._outbox.drop(index)
            self._room.set()
            if stream.task is not None and not self._heartbeats.has_link(index):
                # The node may wait for its turn, and reads nothing meanwhile. The task must have begun, to free the
                # index.
                asyncio.get_running_loop().call_soon(stream.task.cancel)

    def _free(self, index: int) -> None:
        del self._streams[index]
        self._heartbeats.freed(index)

    # One node.

    async def _serve(self, index: int, stream: _NodeStream) -> None:
        """Serves a node's stream in the same way as a direct one."""
        peer, opened = f"{self.peer} relay:{self.relay}", partial(self._heartbeats.opened, index)
        session = AgentSession(self._link_manager, stream, peer, self.relay, opened)
        try:
            async for response in session.frames():
                await self._enqueue(relay_pb2.RelayedResponse(node=index, response=response))
        finally:
            session.close()
            stream.close()
            self._heartbeats.ended(index)
            self._close_locally(index, stream)

    def _close_locally(self, index: int, stream: _NodeStream) -> None:
        if self._over:
            return
        closed = relay_pb2.RelayedResponse(node=index, closed=relay_pb2.StreamClosed())
        self._challenges.pop(index, None)
        self._outbox.put(closed)
        self._to_send.set()
        if stream.state is _IndexState.CLOSED_REMOTE:
            self._free(index)
        else:
            stream.state = _IndexState.CLOSED_LOCAL

    async def _enqueue(self, frame: relay_pb2.RelayedResponse) -> None:
        while len(self._outbox) >= MAX_OUTBOX_FRAMES and not self._over:
            self._room.clear()
            await self._room.wait()
        if frame.response.sealed.certificates:
            self._challenges[frame.node] = frame
        else:
            self._challenges.pop(frame.node, None)
            self._outbox.put(frame)
        self._to_send.set()

    # Outgoing frames.

    def answer(self, response: Response) -> None:
        """Queues an answer to the relay itself. Ends the stream if too many answers wait."""
        if self._over:
            return
        if len(self._answers) >= MAX_ANSWERS:
            self.end(
                nodelink_pb2.LINK_END_UNSPECIFIED,
                f"{MAX_ANSWERS} answers wait: the relay reads too slowly",
                SLOW_RETRY_S,
            )
            return
        self._answers.append(response)
        self._to_send.set()

    def end(self, reason: nodelink_pb2.LinkEnd, message: str, retry_after_s: float = 0) -> None:
        """Ends the stream with a goodbye, and drops waiting frames. If the relay does not read, the stream is cut."""
        if self._over:
            return
        self._goodbye = goodbye(reason, message, retry_after_s).goodbye
        self.left()
        if self._task is not None:
            self._cancel_timer = asyncio.get_running_loop().call_later(
                GOODBYE_GRACE_S, self._task.cancel
            )

    def left(self) -> None:
        """Notes that the relay has disconnected."""
        self._over = True
        self._to_send.set()
        self._room.set()

    async def frames(self) -> AsyncGenerator[Response, None]:
        """Yields outgoing messages until the stream ends. Checks the lease immediately before each message."""
        self._task = asyncio.current_task()
        try:
            while not self._over:
                self._to_send.clear()
                while (message := self._next()) is not None:
                    if not self._link_manager.replica.lease_valid():
                        self.end(nodelink_pb2.LINK_END_NOT_LEADER, NOT_LEADER_MESSAGE)
                        break
                    yield message
                if not self._over:
                    await self._to_send.wait()
            if self._goodbye is not None:
                yield Response(goodbye=self._goodbye)
        finally:
            if self._cancel_timer is not None:
                self._cancel_timer.cancel()

    def _next(self) -> Response | None:
        """Returns the next message, or None. Answers to the relay are small, and wait for nothing else."""
        if self._over:
            return None
        if self._answers:
            return self._answers.popleft()
        flow, now_s = self.flow, time.monotonic()
        if (message := flow.next_frame(now_s)) is not None:
            return message
        if not flow.has_room:
            return None
        max_bytes = flow.fragment_bytes
        # The newest first: if a whole site returns over a thin line, those who have waited longest are about to leave.
        for _ in range(min(len(self._challenges), max(1, max_bytes // CHALLENGE_BYTES))):
            self._outbox.put(self._challenges.popitem()[1])
        if not self._outbox:
            return None
        batch = relay_pb2.ResponseBatch(responses=self._outbox.take(MAX_BATCH_FRAMES, max_bytes))
        self._room.set()
        return flow.send(Response(responses=batch), now_s)

    async def stop(self) -> None:
        """Ends the streams of all nodes that the relay carries."""
        self.left()
        tasks = [stream.task for stream in self._streams.values() if stream.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._streams.clear()
