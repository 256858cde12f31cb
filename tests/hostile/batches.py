"""Hostile event batches, passed to the core as in a sync session. `attack` adds the random mutations.

The core has the state of a real region that has none of the zone's events.
"""

import asyncio
import os
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import Any

from google.protobuf.message import DecodeError

from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd_log import EtcdLog
from controller.pki.signing import Ed25519Signer
from federation.errors import InvalidWrite
from federation.events.chain import chain_start, extend_chain, sign_chain
from federation.events.clock import HybridClock
from federation.events.codec import stream_from_message
from federation.events.identifiers import Identity
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult, StreamHead, check_received_batch
from souverix.formats.bundle.reader import BundleReader
from souverix.internal.v1 import event_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import stream_pb2
from tests.hostile.mutations import mutate
from tests.hostile.zone import export_zone_bundle, read_signing_key
from tools.benchmarks.partitioned_zone import REGION, ZONE, plans, region_from_before
from tools.benchmarks.resident import resident_mib
from tools.lab.federation import LocalFederation
from tools.lab.layout import Setup

#: The number of batches with a single mutated field. Byte-level mutations usually invalidate the whole message.
FIELDS_SPOILED = 600

#: Bytes of the log that are read at once.
READ_BYTES = 1024 * 1024


@contextmanager
def batches(directory: Path) -> Iterator[Batches]:
    """Reads the log of a region, and the zone's batches that follow."""
    with LocalFederation(directory / "federation", plans("manual"), setup=Setup.PLAINTEXT) as federation:
        genuine = export_zone_bundle(federation)
        with region_from_before(federation):
            commits = asyncio.run(_read_region_log(federation))
        yield Batches(federation, commits, genuine)


class Batches:
    """Batches that a zone sends to its region."""

    def __init__(self, federation: LocalFederation, commits: list[bytes], genuine: bytes) -> None:
        region, zone = federation.plan(REGION), federation.plan(ZONE)
        self._identity = Identity(region.controller, REGION, "1")
        self._peer = zone.controller
        self._signer = read_signing_key(federation, REGION)
        self._zone_key = read_signing_key(federation, ZONE)
        self._root_key = _read_root_key(federation)
        self._commits = commits
        self._state = self._replay_log()
        self.originals = [batch.SerializeToString() for batch in self._first_missing_batches(genuine)]

    def crafted(self) -> Iterator[bytes]:
        """Returns batches whose names, sequence numbers or signatures were changed after signing."""
        stranger = Ed25519Signer.generate()
        for original in self.originals:
            batch = event_pb2.EventBatch.FromString(original)
            for spoil in (_change_domain, _change_lane, _shift_sequence, _drop_last_event, _duplicate_last_event):
                wrong = event_pb2.EventBatch()
                wrong.CopyFrom(batch)
                spoil(wrong)
                yield wrong.SerializeToString()
                yield _rechain_and_sign(wrong, stranger, wrong.signature.key_id)
                yield _rechain_and_sign(wrong, stranger, stranger.key_id)
            yield _rechain_and_sign(batch, stranger, batch.signature.key_id)
            own = event_pb2.EventBatch()
            own.CopyFrom(batch)
            own.stream.controller = self._identity.controller
            yield _rechain_and_sign(own, self._zone_key, self._signer.key_id)
            yield _rechain_and_sign(own, self._zone_key, self._zone_key.key_id)
        rng = random.Random(len(self.originals))
        for number in range(FIELDS_SPOILED):
            batch = event_pb2.EventBatch.FromString(self.originals[number % len(self.originals)])
            _mutate_field(rng, batch)
            yield batch.SerializeToString()
        yield b""

    def is_same(self, data: bytes, original: bytes) -> bool:
        """Compares the stream, sequence numbers, events and signature. Ignores unknown fields."""
        try:
            return _signed_fields(event_pb2.EventBatch.FromString(data)) == _signed_fields(
                event_pb2.EventBatch.FromString(original)
            )
        except DecodeError:
            return False

    def take(self, data: bytes) -> str:
        """Returns the rejection reason, or ACCEPTED if an event took effect."""
        try:
            batch = event_pb2.EventBatch.FromString(data)
        except DecodeError:
            return "NO_MESSAGE"
        wall_ms = time.time_ns() // 1_000_000
        clock = HybridClock(self._state.clock)
        proposal = Proposal(self._state, self._identity, clock, self._signer, wall_ms)
        try:
            result = proposal.receive(self._peer, batch)
        except InvalidWrite:
            return "MALFORMED"
        reason = self._rejection_reason(batch) if result is ReceiveResult.QUARANTINED else result.value
        before = self.state()
        if not proposal.is_empty:
            built = proposal.build(os.urandom(16), "r1", 1)
            self._state.apply(built.commit.offset, built.commit, built.prepared)
        if self.state() != before:
            return "ACCEPTED"
        if result is ReceiveResult.ACCEPTED:
            # The batch waits for a key or a record that will never come. The next case needs the stream without it.
            waits = self._state.streams[stream_from_message(batch.stream)].waiting_reason
            self._state = self._replay_log()
            return f"HELD_{waits}"
        return reason

    def _rejection_reason(self, batch: event_pb2.EventBatch) -> str:
        state, stream = self._state, stream_from_message(batch.stream)
        head = StreamHead(state.received(stream), state.chain_hash(stream))
        return check_received_batch(
            self._peer, self._identity.origin, stream, batch, head, state, None, wall_ms=0
        ).reason

    def is_genuine(self, original: bytes) -> bool:
        """Applies the batch, and restores the state."""
        outcome = self.take(original)
        self._state = self._replay_log()
        return outcome == "ACCEPTED"

    def state(self) -> object:
        """Returns the effective state."""
        state = self._state
        own = self._identity.controller
        return (
            {
                stream: stream_state.applied
                for stream, stream_state in state.streams.items()
                if stream_state.applied and stream.origin.controller != own
            },
            {name: record.SerializeToString() for name, record in state.authority.records.items()},
            sorted(grant.SerializeToString() for grant in state.keys.grants()),
        )

    def resident_mib(self) -> int:
        """Returns the resident memory of this process."""
        return resident_mib()

    def _replay_log(self) -> FederationState:
        state = FederationState(self._identity.controller, Ed25519Verifier(), self._root_key)
        for data in self._commits:
            commit = event_pb2.Commit.FromString(data)
            state.apply(commit.offset, commit)
        return state

    def _first_missing_batches(self, genuine: bytes) -> Iterator[event_pb2.EventBatch]:
        """Returns the first missing batch of each of the zone's streams."""
        seen = set()
        for content in BundleReader(BytesIO(genuine), _TrustAll()).contents():
            for batch in content.batches:
                stream = stream_from_message(batch.stream)
                if stream not in seen and batch.first_sequence == self._state.received(stream) + 1:
                    yield batch
                seen.add(stream)


class _TrustAll:
    """Accepts every file, because this process created it."""

    def verify_signature(self, *_: Any) -> bool:
        return True


async def _read_region_log(federation: LocalFederation) -> list[bytes]:
    log = EtcdLog(EtcdAccess([federation.etcd_endpoint(REGION)]), federation.log_prefix(REGION))
    await log.open(os.urandom(16))
    commits: list[bytes] = []
    while page := await log.read(len(commits), READ_BYTES):
        commits += [data for _, data in page]
    await log.close()
    return commits


def _read_root_key(federation: LocalFederation) -> bytes:
    lines = federation.config_path(REGION).read_text().splitlines()
    return bytes.fromhex(next(x.split('"')[1] for x in lines if x.startswith("root_public_key")))


def _signed_fields(batch: event_pb2.EventBatch) -> object:
    return (
        batch.stream.domain,
        batch.stream.controller,
        batch.stream.incarnation,
        batch.stream.lane,
        batch.first_sequence,
        list(batch.events),
        batch.signature.sequence,
        batch.signature.chain_hash,
        batch.signature.key_id,
        batch.signature.value,
    )


def _mutate_field(rng: random.Random, batch: event_pb2.EventBatch) -> None:
    events = list(batch.events)
    match rng.randrange(5):
        case 0:
            at = rng.randrange(len(events))
            batch.events[at] = mutate(rng, events[at], events)
        case 1:
            batch.signature.value = mutate(rng, batch.signature.value, events)
        case 2:
            batch.signature.chain_hash = mutate(rng, batch.signature.chain_hash, events)
        case 3:
            batch.signature.key_id = _mutate_string(rng, batch.signature.key_id)
        case _:
            batch.stream.controller = _mutate_string(rng, batch.stream.controller)


def _mutate_string(rng: random.Random, text: str) -> str:
    data = text.encode()
    return mutate(rng, data, [data]).decode(errors="replace")


def _change_domain(batch: event_pb2.EventBatch) -> None:
    batch.stream.domain = REGION


def _change_lane(batch: event_pb2.EventBatch) -> None:
    is_audit = batch.stream.lane == stream_pb2.LANE_AUDIT
    batch.stream.lane = stream_pb2.LANE_CONTROL if is_audit else stream_pb2.LANE_AUDIT


def _shift_sequence(batch: event_pb2.EventBatch) -> None:
    batch.first_sequence += 1
    batch.signature.sequence += 1


def _drop_last_event(batch: event_pb2.EventBatch) -> None:
    del batch.events[-1]
    batch.signature.sequence -= 1


def _duplicate_last_event(batch: event_pb2.EventBatch) -> None:
    batch.events.append(batch.events[-1])
    batch.signature.sequence += 1


def _rechain_and_sign(batch: event_pb2.EventBatch, signer: Ed25519Signer, key_id: str) -> bytes:
    """Returns the batch with a valid chain and signature for its events, under any key id."""
    stream = stream_from_message(batch.stream)
    wrong = event_pb2.EventBatch()
    wrong.CopyFrom(batch)
    wrong.signature.CopyFrom(
        sign_chain(signer, stream, batch.signature.sequence, extend_chain(chain_start(stream), batch.events))
    )
    wrong.signature.key_id = key_id
    return wrong.SerializeToString()
