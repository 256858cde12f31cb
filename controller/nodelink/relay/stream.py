"""A relay stream, which multiplexes the frames of many nodes. Each node is identified by an index.

`AgentSession` handles each node's frames, just as it does for a directly connected node.
"""

import asyncio
import enum
import time
from collections import deque
from collections.abc import AsyncGenerator
from functools import partial

from controller.nodelink.link import GOODBYE_GRACE_S, MAX_FRAME_BYTES, NOT_LEADER_MESSAGE, build_goodbye
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.relay.heartbeats import RelayHeartbeats
from controller.nodelink.reports import LinkProtocolError
from controller.nodelink.session.agent_session import AgentSession
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.tasks import spawn
from souverix.transport.fair_queue import FairQueue
from souverix.transport.flow import Flow, new_reassembler
from souverix.transport.path import MAX_SILENCE_S, PathEstimate

Request = relay_pb2.RelayLinkServiceConnectRequest
Response = relay_pb2.RelayLinkServiceConnectResponse

#: Maximum number of frames in one message to or from a relay.
MAX_BATCH_FRAMES = 1000


#: Maximum size of a reassembled relay message. Fits the largest agent frame, wrapped in a live or buffered batch.
MAX_MESSAGE_BYTES = 2 * MAX_FRAME_BYTES

#: Approximate size of a signed challenge, including its certificates.
CHALLENGE_BYTES = 3 * 1024

#: If a relay's heartbeats are later than this while other data arrives, its nodes' idle timeouts are extended.
HEARTBEATS_LATE_S = 1.0

#: Outbox capacity. When the outbox is full, frames queue in the per-node links, which have their own limits.
MAX_OUTBOX_FRAMES = 4 * MAX_BATCH_FRAMES

#: Maximum number of queued responses to the relay itself: about 50 seconds of heartbeat and buffered batch
#: acknowledgements for the largest relay. A healthy relay times out long before that. On overflow the stream is closed.
#: Nothing is lost, because the relay resends its buffered reports.
MAX_QUEUED_RESPONSES = 1024

#: Retry delay for a relay that read too slowly.
SLOW_RETRY_S = 5.0


#: Maximum number of nodes per relay, enough for a site or a satellite footprint. At a 5 s heartbeat interval, 20,000
#: nodes produce 20 messages per second. The limit also caps the impact of losing one stream.
MAX_NODES_PER_RELAY = 20_000

#: Maximum number of unread frames per node, enough for an agent's 64 in-flight reports and their chunks. At the limit,
#: the controller stops reading the relay stream.
MAX_WAITING_FRAMES = 128


class _IndexState(enum.Enum):
    """The state of a node index. An index can be reused once both sides have sent `closed`."""

    OPEN = enum.auto()
    #: The relay has sent `closed`, and the controller is shutting down the node's session.
    CLOSED_REMOTE = enum.auto()
    #: The controller has sent `closed`. Frames that are still in flight from the relay are dropped.
    CLOSED_LOCAL = enum.auto()


class _NodeStream:
    """One node's substream of a relay stream. Iterating over it yields the node's requests."""

    def __init__(self) -> None:
        self.state = _IndexState.OPEN
        self.task: asyncio.Task[None] | None = None
        self._queue: deque[nodelink_pb2.ConnectRequest] = deque()
        self._is_closed = False
        self._change_event = asyncio.Event()
        self._has_capacity = asyncio.Event()

    def __aiter__(self) -> _NodeStream:
        return self

    async def __anext__(self) -> nodelink_pb2.ConnectRequest:
        while not self._queue:
            if self._is_closed:
                raise StopAsyncIteration
            self._change_event.clear()
            await self._change_event.wait()
        self._has_capacity.set()
        return self._queue.popleft()

    async def put(self, request: nodelink_pb2.ConnectRequest) -> None:
        """Queues a frame from the node, waiting while the queue is full."""
        while len(self._queue) >= MAX_WAITING_FRAMES and not self._is_closed:
            self._has_capacity.clear()
            await self._has_capacity.wait()
        self._queue.append(request)
        self._change_event.set()

    def close(self) -> None:
        """Closes the input. Frames that are already queued can still be read."""
        self._is_closed = True
        self._change_event.set()
        self._has_capacity.set()


class RelayStream:
    """The stream of one relay. `peer` is its address."""

    def __init__(self, link_manager: LinkManager, hello: relay_pb2.RelayHello, peer: str, now_s: float) -> None:
        self.relay = hello.relay
        self.source = hello.source
        self.heard_s = now_s
        self.flow: Flow[Response, Request] = Flow(Response, PathEstimate(), new_reassembler(MAX_MESSAGE_BYTES))
        self.upload_count = 0
        self.peer = peer
        self._link_manager = link_manager
        self._heartbeats = RelayHeartbeats(link_manager.replica.connectivity)
        self._streams: dict[int, _NodeStream] = {}
        self._heartbeat_s = link_manager.links.timing.min_interval_s
        self._heartbeat_deadline_s = now_s + self._heartbeat_s + HEARTBEATS_LATE_S
        self._has_answered = False
        self._outbox: FairQueue[relay_pb2.RelayedResponse] = FairQueue()
        #: Signed challenges that are waiting for bandwidth, by node index.
        self._challenges: dict[int, relay_pb2.RelayedResponse] = {}
        self._responses: deque[Response] = deque()
        self._goodbye: nodelink_pb2.LinkGoodbye | None = None
        self._is_closed = False
        self._task: asyncio.Task[object] | None = None
        self._cancel_timer: asyncio.TimerHandle | None = None
        self._wake_sender = asyncio.Event()
        self._has_capacity = asyncio.Event()

    def __len__(self) -> int:
        return len(self._streams)

    @property
    def is_closed(self) -> bool:
        """Whether the stream is closed."""
        return self._is_closed

    @property
    def cause(self) -> str:
        """Why the controller closed the stream, or an empty string if it did not."""
        return "" if self._goodbye is None else self._goodbye.message

    def allowed_silence_s(self, min_timeout_s: float) -> float:
        """Returns the idle timeout, adjusted for the link's latency. The result is at least `min_timeout_s`."""
        if not self._has_answered:
            return max(min_timeout_s, MAX_SILENCE_S)
        return self.flow.silence_limit_s(min_timeout_s)

    # Incoming frames.

    def receive(self, request: Request, now_s: float) -> Request | None:
        """Passes a message to reassembly, and returns the complete message or None if there is none yet.

        Raises:
            FragmentError: If a fragment is invalid.
        """
        self.heard_s, self._has_answered = now_s, True
        if now_s > self._heartbeat_deadline_s:
            # Data is arriving but heartbeats are not, so the heartbeats are probably queued behind other data on a
            # congested link.
            self._heartbeat_deadline_s = now_s + HEARTBEATS_LATE_S
            self._heartbeats.extend_timeouts(now_s)
        complete_request = self.flow.receive(request, now_s)
        if complete_request is None or request.position:
            self._wake_sender.set()
        return complete_request

    def handle_heartbeats(self, batch: relay_pb2.HeartbeatBatch, now_s: float) -> None:
        """Applies and acknowledges a heartbeat batch. Raises `LinkProtocolError` if the batch is invalid."""
        self._heartbeats.apply_batch(batch, now_s)
        self._heartbeat_deadline_s = now_s + self._heartbeat_s + HEARTBEATS_LATE_S
        if batch.relay_rtt_us:
            self.flow.record_round_trip(batch.relay_rtt_us / 1e6, now_s)
        self.respond(Response(heartbeats=relay_pb2.HeartbeatBatchAck(number=batch.number)))

    async def handle_requests(self, batch: relay_pb2.RequestBatch) -> None:
        """Routes each frame to its node's substream, in order. Raises `LinkProtocolError` if the batch is invalid."""
        if len(batch.requests) > MAX_BATCH_FRAMES:
            raise LinkProtocolError(f"too many frames in relay batch: {len(batch.requests)} (limit {MAX_BATCH_FRAMES})")
        for frame in batch.requests:
            match frame.WhichOneof("kind"):
                case "request":
                    await self._route_request(frame.node, frame.request)
                case "closed":
                    self._on_remote_close(frame.node)
                case _:
                    raise LinkProtocolError(f"received an empty frame for node index {frame.node}")

    async def _route_request(self, index: int, request: nodelink_pb2.ConnectRequest) -> None:
        stream = self._streams.get(index)
        if stream is None:
            if not request.HasField("hello"):
                raise LinkProtocolError(f"received a frame for unknown node index {index}")
            stream = self._open_node_stream(index)
        elif stream.state is _IndexState.CLOSED_REMOTE:
            raise LinkProtocolError(f"received a frame for closed node index {index}")
        elif stream.state is _IndexState.CLOSED_LOCAL:
            return
        await stream.put(request)

    def _open_node_stream(self, index: int) -> _NodeStream:
        if index >= MAX_NODES_PER_RELAY:
            raise LinkProtocolError(f"node index {index} is out of range (limit {MAX_NODES_PER_RELAY} nodes per relay)")
        stream = self._streams[index] = _NodeStream()
        self._heartbeats.reserve_index(index)
        stream.task = spawn(self._serve(index, stream), on_failure=None)
        return stream

    def _on_remote_close(self, index: int) -> None:
        stream = self._streams.get(index)
        if stream is None or stream.state is _IndexState.CLOSED_REMOTE:
            raise LinkProtocolError(f"cannot close node index {index}: the index is not open")
        if stream.state is _IndexState.CLOSED_LOCAL:
            self._release_index(index)
        else:
            stream.state = _IndexState.CLOSED_REMOTE
            stream.close()
            self._outbox.drop(index)
            self._has_capacity.set()
            if stream.task is not None and not self._heartbeats.has_link(index):
                # A session that is in the connect queue does not read its input, so cancel it. Defer the cancellation
                # until the task has started, or its cleanup would not free the index.
                asyncio.get_running_loop().call_soon(stream.task.cancel)

    def _release_index(self, index: int) -> None:
        del self._streams[index]
        self._heartbeats.release_index(index)

    # Per-node sessions.

    async def _serve(self, index: int, stream: _NodeStream) -> None:
        """Runs an agent session over a node's substream."""
        peer, on_open = f"{self.peer} relay:{self.relay}", partial(self._heartbeats.attach_link, index)
        session = AgentSession(self._link_manager, stream, peer, self.relay, on_open)
        try:
            async for response in session.frames():
                await self._enqueue(relay_pb2.RelayedResponse(node=index, response=response))
        finally:
            session.close()
            stream.close()
            self._heartbeats.detach_link(index)
            self._close_locally(index, stream)

    def _close_locally(self, index: int, stream: _NodeStream) -> None:
        if self._is_closed:
            return
        closed_frame = relay_pb2.RelayedResponse(node=index, closed=relay_pb2.StreamClosed())
        self._challenges.pop(index, None)
        self._outbox.put(closed_frame)
        self._wake_sender.set()
        if stream.state is _IndexState.CLOSED_REMOTE:
            self._release_index(index)
        else:
            stream.state = _IndexState.CLOSED_LOCAL

    async def _enqueue(self, frame: relay_pb2.RelayedResponse) -> None:
        while len(self._outbox) >= MAX_OUTBOX_FRAMES and not self._is_closed:
            self._has_capacity.clear()
            await self._has_capacity.wait()
        if frame.response.authenticated.certificates:
            self._challenges[frame.node] = frame
        else:
            self._challenges.pop(frame.node, None)
            self._outbox.put(frame)
        self._wake_sender.set()

    # Outgoing frames.

    def respond(self, response: Response) -> None:
        """Queues a response to the relay itself. Closes the stream if the queue is full."""
        if self._is_closed:
            return
        if len(self._responses) >= MAX_QUEUED_RESPONSES:
            self.close(
                nodelink_pb2.LINK_END_UNSPECIFIED,
                f"send queue is full ({MAX_QUEUED_RESPONSES} responses): the relay is reading too slowly",
                SLOW_RETRY_S,
            )
            return
        self._responses.append(response)
        self._wake_sender.set()

    def close(self, reason: nodelink_pb2.LinkEnd, message: str, retry_after_s: float = 0) -> None:
        """Drops queued frames and sends a goodbye. The stream is cancelled if the relay does not read it in time."""
        if self._is_closed:
            return
        self._goodbye = build_goodbye(reason, message, retry_after_s).goodbye
        self.mark_disconnected()
        if self._task is not None:
            self._cancel_timer = asyncio.get_running_loop().call_later(GOODBYE_GRACE_S, self._task.cancel)

    def mark_disconnected(self) -> None:
        """Marks the stream as closed and wakes any waiting tasks."""
        self._is_closed = True
        self._wake_sender.set()
        self._has_capacity.set()

    async def frames(self) -> AsyncGenerator[Response]:
        """Yields outgoing messages until the stream ends. Checks the lease immediately before each message."""
        self._task = asyncio.current_task()
        try:
            while not self._is_closed:
                self._wake_sender.clear()
                while (message := self._next_message()) is not None:
                    if not self._link_manager.replica.is_lease_valid():
                        self.close(nodelink_pb2.LINK_END_NOT_LEADER, NOT_LEADER_MESSAGE)
                        break
                    yield message
                if not self._is_closed:
                    await self._wake_sender.wait()
            if self._goodbye is not None:
                yield Response(goodbye=self._goodbye)
        finally:
            if self._cancel_timer is not None:
                self._cancel_timer.cancel()

    def _next_message(self) -> Response | None:
        """Returns the next message to send, if any. Responses to the relay itself are small and bypass flow control."""
        if self._is_closed:
            return None
        if self._responses:
            return self._responses.popleft()
        flow, now_s = self.flow, time.monotonic()
        if (message := flow.next_frame(now_s)) is not None:
            return message
        if not flow.has_capacity:
            return None
        max_bytes = flow.fragment_bytes
        # Send challenges in LIFO order. When a whole site reconnects over a slow link, the agents that have waited
        # longest are about to time out.
        for _ in range(min(len(self._challenges), max(1, max_bytes // CHALLENGE_BYTES))):
            self._outbox.put(self._challenges.popitem()[1])
        if not self._outbox:
            return None
        batch = relay_pb2.ResponseBatch(responses=self._outbox.take(MAX_BATCH_FRAMES, max_bytes))
        self._has_capacity.set()
        return flow.send(Response(responses=batch), now_s)

    async def stop(self) -> None:
        """Stops the sessions of all nodes behind the relay."""
        self.mark_disconnected()
        tasks = [stream.task for stream in self._streams.values() if stream.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._streams.clear()
