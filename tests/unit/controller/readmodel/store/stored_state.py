"""Opens a store as a controller does, on an in-memory log, and injects faults into its file."""

from collections.abc import AsyncGenerator, Callable
from pathlib import Path

from controller.eventlog.port import EMPTY_HASH, hash_after
from controller.fleet.twin.history import Histories
from controller.readmodel.changes import Changes
from controller.readmodel.store.snapshots import LocalStore, SnapshotSource
from controller.readmodel.store.store import Store
from federation.events.aspects import EXISTENCE, NODE_SPEC, PLACEMENT
from federation.events.identifiers import Aspect
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.payloads.files import PayloadChunk, PayloadChunks
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import node_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller

NONCE = b"n" * 16


class MemoryLog:
    """The commits of a controller, as in its log."""

    def __init__(self) -> None:
        self.controller: MemoryController = root_controller()
        self.hashes = [EMPTY_HASH]
        self.hash_new()

    def hash_new(self) -> None:
        """Adds the hashes of new commits."""
        for commit in self.controller.commits[len(self.hashes) - 1 :]:
            self.hashes.append(hash_after(self.hashes[-1], commit.SerializeToString()))

    async def hash_before(self, offset: int) -> bytes:
        return self.hashes[offset]

    def write(self, subject: str, aspect: Aspect, body: object, request_id: str = "") -> None:
        self.controller.submit(lambda p: p.write(ROOT, subject, aspect, body, principal="a", request_id=request_id))
        self.hash_new()

    def add_nodes(self, count: int) -> None:
        for number in range(count):
            subject = f"nodes/n{number}"
            placement = records_pb2.Placement(domain=ROOT, epoch=1)
            self.write(subject, PLACEMENT, placement, request_id=f"r{number}")
            self.write(subject, EXISTENCE, records_pb2.Existence(exists=True))
            self.write(subject, NODE_SPEC, node_pb2.NodeSpec(display_name=f"node {number}"))


class StoredState:
    """The state of a replica with its store, from one start to the next."""

    def __init__(self, path: Path, log: MemoryLog, max_hot_subjects: int = 5) -> None:
        root = log.controller
        self.state = FederationState(root.name, Ed25519Verifier(), root.root_signer.public_key)
        self.histories = Histories(self.state)
        self.store = Store(path, self.state, self.histories, max_hot_subjects=max_hot_subjects)
        self.changes = Changes()
        self.log = log

    async def open(self, nonce: bytes = NONCE) -> int:
        """Opens the store and replays the rest of the log. Returns the offset at which the replay began."""
        cut = await self.store.open(nonce, self.log.hash_before)
        self.follow()
        return cut.next_offset if cut is not None else 0

    def follow(self) -> None:
        """Applies new commits of the log."""
        for commit in self.log.controller.commits[self.state.next_offset :]:
            again = event_pb2.Commit.FromString(commit.SerializeToString())
            applied = self.state.apply(commit.offset, again)
            self.histories.record_commit(applied)
            self.store.record_commit(applied, self.log.hashes[commit.offset + 1])
            self.changes.publish(applied)

    def cold(self) -> int:
        table = self.state.table
        return sum(
            table.mark(domain, subject) is not None
            for domain, subject in self.state.iter_subjects_in_all_domains("nodes")
        )


async def create_store(path: Path, log: MemoryLog, **hot: int) -> None:
    """Creates a store of the whole log."""
    one = StoredState(path, log, **hot)
    await one.open()
    await one.store.close()


#: Alters a snapshot in transit. `bytes` leaves it intact.
Fault = Callable[[bytes], bytes]


def snapshot_source(store: Store, *faults: Fault) -> SnapshotSource:
    """Returns a source that offers the store's snapshot once for each fault."""

    async def download(local: LocalStore, fault: Fault) -> PayloadChunks:
        chunks = store.export_snapshot(local.format_digest, local.next_offset)
        data = b"".join([chunk.data async for chunk in chunks])
        yield PayloadChunk(0, data[:16], len(data))
        yield PayloadChunk(16, fault(data)[16:], len(data))

    async def source(local: LocalStore) -> AsyncGenerator[tuple[str, PayloadChunks]]:
        for fault in faults:
            yield "peer", download(local, fault)

    return source


def corrupt_store(path: Path) -> None:
    path.write_bytes(b"no database at all" * 1000)


def mark_store_damaged(path: Path) -> None:
    path.with_name("store.sqlite.damaged").touch()
