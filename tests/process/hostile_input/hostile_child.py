"""A scripted child controller with a real key, which signs real batches and sends arbitrary frames."""

import queue
import time
from collections.abc import Callable, Iterator
from typing import Any, Self

import grpc

from controller.pki.signing import Ed25519Signer
from federation.events.codec import ASPECTS
from federation.sync.handshake import VERSIONS
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2, records_pb2, sync_pb2, sync_pb2_grpc
from souverix.v1 import policy_pb2
from tests.support.fakes.memory_controller import MemoryController
from tests.support.sync_frames import Unpacker
from tools.lab.waiting import DEADLINE_S


class HostileChild:
    """One stream to `SyncService.Connect`, frame by frame."""

    def __init__(self, address: str, controller: str, domain: str) -> None:
        self.controller = controller
        self.domain = domain
        self._channel = grpc.insecure_channel(address)
        self._requests: queue.Queue[sync_pb2.ConnectRequest | None] = queue.Queue()
        self._unpacker = Unpacker()
        stub = sync_pb2_grpc.SyncServiceStub(self._channel)
        self._call = stub.Connect(iter(self._requests.get, None), timeout=DEADLINE_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._requests.put(None)
        self._call.cancel()
        self._channel.close()

    def send(self, **frame: Any) -> None:
        """Sends a frame of one kind."""
        self._requests.put(sync_pb2.ConnectRequest(frame=sync_pb2.Frame(**frame)))

    def frames(self) -> Iterator[sync_pb2.Frame]:
        """Yields response frames until the stream closes."""
        while True:
            while self._unpacker.frames:
                yield self._unpacker.frames.popleft()
            if (response := next(self._call, None)) is None:
                return
            if acknowledgement := self._unpacker.add(response.frame):
                self.send(packet=acknowledgement.packet)

    def wait_for(self, kind: str) -> sync_pb2.Frame:
        """Returns the next frame of a kind. Raises `AssertionError` if the stream ends before."""
        seen = []
        for frame in self.frames():
            seen.append(frame)
            if frame.WhichOneof("kind") == kind:
                return frame
        raise AssertionError(f"no {kind} came: {seen}")

    def handshake(self, **fields: Any) -> None:
        """Sends a handshake that is valid except for `fields`."""
        right: dict[str, Any] = {
            "versions": VERSIONS,
            "controller": self.controller,
            "replica": "r1",
            "domain": self.domain,
            "incarnation": "1",
            "clock": time.time_ns() // 1_000_000 << 16,
            "credit_bytes": 1 << 20,
        }
        self.send(hello=sync_pb2.Hello(**{**right, **fields}))

    def begin(self) -> None:
        """Completes the handshake and comparison as a child without events, so that events can be exchanged."""
        self.handshake()
        self.send(have_digests=sync_pb2.HaveDigests(last=True))
        self.send(have_positions=sync_pb2.HavePositions(last=True))
        self.wait_for("have_positions")

    def send_batches(self, *batches: event_pb2.EventBatch) -> None:
        """Sends batches in one frame."""
        self.send(batches=sync_pb2.EventBatches(batches=batches))


class Forger:
    """Builds batches with a controller's real key. Each batch creates a policy, and continues the stream of the last
    one.
    """

    def __init__(self, controller: str, domain: str, key: Ed25519Signer, incarnation: str = "1") -> None:
        self._memory = MemoryController(controller, domain, key, incarnation)
        self._memory.signer = key
        self._memory.now_ms = time.time_ns() // 1_000_000

    def build_batch(self, domain: str, policy: str, **claims: Any) -> event_pb2.EventBatch:
        """Returns the controller's next batch in a domain's control lane."""
        subject = f"policies/{policy}"
        spec = policy_pb2.PolicySpec(version="forged")

        def decide(proposal: Proposal) -> None:
            for aspect, body in (("existence", records_pb2.Existence(exists=True)), ("policy", spec)):
                proposal.write(domain, subject, ASPECTS[aspect], body, principal="user:forger", **claims)

        self._memory.submit(decide)
        return _copy(self._memory.commits[-1].batches[0])


def tampered_copy(batch: event_pb2.EventBatch, change: Callable[[event_pb2.EventBatch], None]) -> event_pb2.EventBatch:
    """Returns a corrupted copy of a batch."""
    copy = _copy(batch)
    change(copy)
    return copy


def _copy(batch: event_pb2.EventBatch) -> event_pb2.EventBatch:
    copy = event_pb2.EventBatch()
    copy.CopyFrom(batch)
    return copy
