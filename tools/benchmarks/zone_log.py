"""Writes the log of a disconnected zone: real proposals, signatures and state, in the log's own format in etcd. The
zone's controller must be stopped.
"""

import os
import time
from collections.abc import Iterator
from itertools import islice

from controller.eventlog.encoding import encode_commit, encode_head
from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd.client import Etcd, put
from controller.eventlog.etcd_layout import KeyLayout
from controller.eventlog.etcd_log import EtcdLog
from controller.eventlog.port import Head
from controller.pki.signing import Ed25519Signer
from federation.events.clock import HybridClock
from federation.events.identifiers import Identity
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.etcdrpc import etcdrpc_pb2 as pb
from souverix.internal.v1 import event_pb2
from souverix.trust.keys import Ed25519Verifier
from tools.benchmarks.workload import Record, records

#: Number of events in small commits of one event, followed by as many in large commits, and so on.
SECTION_EVENTS = 5_000

#: Maximum number of events in a large commit, as in a group commit.
LARGE_COMMIT_EVENTS = 1_000

#: Maximum number of puts in one etcd transaction (etcd's limit is 128), and of bytes (etcd's limit is 1.5 MiB).
PUTS_PER_TRANSACTION = 100
TRANSACTION_BYTES = 1024 * 1024


class ZoneLogWriter:
    """Appends records to a log that nobody else writes."""

    def __init__(self, state: FederationState, head: Head, identity: Identity, signer: Ed25519Signer) -> None:
        self.state = state
        self.head = head
        self.events = 0
        self.event_bytes = 0
        self._identity = identity
        self._signer = signer
        self._clock = HybridClock(state.clock)

    def commits(self, made: Iterator[Record]) -> Iterator[tuple[int, bytes]]:
        """Yields (offset, serialized commit) for the records, alternating between series of small and large commits."""
        while single := list(islice(made, SECTION_EVENTS)):
            for record in single:
                yield self._commit([record])
            large = list(islice(made, SECTION_EVENTS))
            for at in range(0, len(large), LARGE_COMMIT_EVENTS):
                yield self._commit(large[at : at + LARGE_COMMIT_EVENTS])

    def _commit(self, batch: list[Record]) -> tuple[int, bytes]:
        now_ms = time.time_ns() // 1_000_000
        proposal = Proposal(self.state, self._identity, self._clock, self._signer, now_ms, may_stamp=lambda _: True)
        for record in batch:
            write = proposal.write(
                self._identity.domain,
                record.subject,
                record.aspect,
                record.body,
                principal=record.principal,
                request_id=record.request_id,
            )
            self.event_bytes += len(write.raw)
        built = proposal.build(os.urandom(16), "r1", 1)
        self.state.apply(built.commit.offset, built.commit, built.prepared)
        stored = encode_commit(self.head.next_offset, self.head.hash, built.data)
        offset = self.head.next_offset
        self.head = self.head.after(built.data)
        self.events += len(batch)
        return offset, stored


async def write_zone_log(
    access: EtcdAccess, prefix: str, identity: Identity, signer: Ed25519Signer, root_key: bytes, count: int
) -> ZoneLogWriter:
    """Appends `count` records to a zone's log in etcd. Its controller must be stopped."""
    log = EtcdLog(access, prefix)
    head = await log.open(os.urandom(16))
    state = FederationState(identity.controller, Ed25519Verifier(), root_key)
    while commits := await log.read(state.next_offset, TRANSACTION_BYTES):
        for offset, data in commits:
            state.apply(offset, event_pb2.Commit.FromString(data))
    await log.close()
    layout = KeyLayout(prefix)
    writer = ZoneLogWriter(state, head, identity, signer)
    async with Etcd(access) as etcd:
        puts: list[pb.RequestOp] = []
        size = 0
        for offset, stored in writer.commits(records(count)):
            if puts and (len(puts) >= PUTS_PER_TRANSACTION or size + len(stored) > TRANSACTION_BYTES):
                await etcd.txn([], puts)
                puts, size = [], 0
            puts.append(put(layout.commit_key(offset), stored))
            size += len(stored)
        await etcd.txn([], puts)
        await etcd.put(layout.head, encode_head(writer.head))
    return writer
